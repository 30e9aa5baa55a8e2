"""Measure model quality against traffic for a small GPT and a CNN on the virtual clock, and the MFU of two GPTs.

    python bench/lessons/lesson_11.py [--quick]

Writes data/results/lesson11.json in about 6 minutes on one core.
``--quick`` writes a reduced run to the current directory (half a minute, one seed, few batches).

Finished runs are cached in runs/cache, so an interrupted script can resume.
"""

import math
import statistics
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from store import round_floats, sample_std, write

import minilayup as lu
from minilayup.display.json_output import machine_info
from minilayup.experiments.flops import count_flops, measured_peak, utilisation
from minilayup.experiments.trials import Trial, run_all

WORKERS = 4
BATCHES = {"gpt": 200, "cnn": 200, "cnn_early": 40}  # Batches per worker.
SIZES = {"gpt": 8, "cnn": 16, "cnn_early": 16}  # Samples per batch.
METHODS: dict[str, lu.Method] = {
    "sync": lu.SyncSGD(WORKERS),
    "local5": lu.LocalSGD(WORKERS, steps=5),
    "local20": lu.LocalSGD(WORKERS, steps=20),
    "diloco20": lu.DiLoCo(WORKERS, steps=20),
    "layup": lu.LayUp(WORKERS),
    "layup_push": lu.LayUp(WORKERS, exchange="push-sum"),
    "layup_rare": lu.LayUp(WORKERS, probability=0.05),
    "alone": lu.LayUp(WORKERS, probability=0),
}
RATES = (0.001, 0.002, 0.004, 0.008)  # Learning rate grid for all methods and models.
TUNING_SEED = 100  # Tuning selects the lowest final test loss or error on this seed.
ENGINE = lu.Virtual(cost="flops")


class Case(NamedTuple):
    """A task and the names of the methods to compare on it."""

    task: lu.Task
    methods: list[str]


CASES = {
    "gpt": Case(lu.tasks.python_source("small-gpt"), list(METHODS)),
    "cnn": Case(lu.tasks.fashion_mnist("cnn"), ["sync", "local20", "layup", "alone"]),
    "cnn_early": Case(lu.tasks.fashion_mnist("cnn"), ["sync", "local20", "alone"]),
}
Record = dict[str, Any]


def make_trial(case: str, name: str, lr: float, seed: int) -> Trial:
    """Create a trial that is evaluated only at the end."""
    size = SIZES[case]
    return Trial(
        CASES[case].task,
        METHODS[name],
        {
            "samples": BATCHES[case] * WORKERS * size,
            "batch_size": size,
            "rule": lu.rules.AdamW(lr=lr),
            "engine": ENGINE,
            "layers": "block",
            "seed": seed,
            "trace": False,
            "evaluate_every": 10**9,
            "slow": {},
        },
    )


def run_trials(trials: Sequence[Trial]) -> list[lu.Result]:
    """Run and cache the trials on all cores and return their results in order. Raise if any trial diverges."""
    results: dict[int, lu.Result] = {}
    for index, outcome in run_all(trials, "runs/cache"):
        if isinstance(outcome, lu.Diverged):
            raise outcome
        results[index] = outcome
    return [results[index] for index in range(len(trials))]


def to_error(result: lu.Result, score: float) -> float:
    """Convert a score to perplexity or test error, so that lower is better."""
    return math.exp(score) if result.metric == "loss" else 1 - score


def tune(case: str) -> dict[str, dict[float, float]]:
    """Return the perplexity or test error by method and learning rate."""
    configs = [(name, lr) for name in CASES[case].methods for lr in RATES]
    runs = run_trials([make_trial(case, name, lr, TUNING_SEED) for name, lr in configs])
    results: dict[str, dict[float, float]] = {name: {} for name in CASES[case].methods}
    for (name, lr), result in zip(configs, runs):
        results[name][lr] = to_error(result, result.score)
    return results


def compare(case: str, tuning: Mapping[str, Mapping[float, float]], seeds: Sequence[int]) -> Record:
    """Train each method at its best learning rate, once per seed."""
    names = CASES[case].methods
    rates = {name: min(tuning[name], key=tuning[name].__getitem__) for name in names}
    configs = [(name, seed) for name in names for seed in seeds]
    runs = dict(zip(configs, run_trials([make_trial(case, name, rates[name], seed) for name, seed in configs])))
    results = {}
    for name in names:
        method_runs = [runs[name, seed] for seed in seeds]
        errors = [to_error(result, result.score) for result in method_runs]
        worker0 = [to_error(result, result.points[-1].score_worker0) for result in method_runs]
        results[name] = {
            "method": str(METHODS[name]),
            "lr": rates[name],
            "tried": {f"{lr:g}": round_floats(value) for lr, value in tuning[name].items()},
            "MB": [round_floats(result.bytes_put / 1e6) for result in method_runs],
            "MB_mean": round_floats(statistics.fmean(result.bytes_put / 1e6 for result in method_runs)),
            "mean": round(statistics.fmean(errors), 4),
            "std": round_floats(sample_std(errors)),
            "all": [round_floats(value) for value in errors],
            "worker0": round(statistics.fmean(worker0), 4),
            "worker0_all": [round_floats(value) for value in worker0],
            "drift": round_floats(statistics.fmean(result.points[-1].drift for result in method_runs)),
        }
        print(
            case,
            name,
            *(f"{key} {results[name][key]}" for key in ("lr", "tried", "MB_mean", "all", "worker0_all")),
            flush=True,
        )

    alone = results["alone"]["mean"]
    sync = results["sync"]["mean"]
    for row in results.values():
        row["gain"] = round_floats((alone - row["mean"]) / (alone - sync))
    return results


def compute_bigram_perplexity() -> float:
    """Compute the perplexity of a character bigram model, the baseline that a GPT must beat."""
    task = CASES["gpt"].task
    train, test = (split.source[0].long().unfold(1, 2, 1).flatten(0, 1) for split in (task.train, task.test))
    counts = torch.full((128, 128), 0.02)
    counts.index_put_((train[:, 0], train[:, 1]), torch.ones(len(train)), accumulate=True)
    probabilities = counts / counts.sum(1, keepdim=True)
    return math.exp(-probabilities[test[:, 0], test[:, 1]].log().mean().item())


def measure_sizes() -> Record:
    """Count the FLOPs per batch, the bytes of the weights and their ratio."""
    results = {}
    for case in ("gpt", "cnn"):
        task = CASES[case].task
        model = CASES[case].task.model()
        counts = count_flops(task, model, task.train.batch(torch.arange(SIZES[case])))
        weights = sum(p.numel() for p in model.parameters())
        flops = counts.forward + counts.backward
        results[case] = {
            "weights": weights,
            "kB": round_floats(weights * 4 / 1e3),
            "batch": SIZES[case],
            "MFLOP": round_floats(flops / 1e6),
            "flops_per_byte": round_floats(flops / weights / 4),
        }
    return results


def measure_mfu(rounds: int) -> Record:
    """Measure single-threaded model FLOPs utilization of two GPTs, each against a peak measured just before.

    The measurement uses CPU time, so other processes do not lower it.
    """
    results: dict[str, list[float]] = {"small-gpt": [], "gpt": []}
    for _ in range(rounds):
        for (model, values), batches in zip(results.items(), (400, 50)):
            task = lu.tasks.python_source(model)
            task = replace(task, test=task.test.batch(torch.arange(8)))  # Keep evaluation time negligible.
            peak = measured_peak(threads=1, size=512, repeats=200)
            start = time.process_time()
            result = lu.train(
                task,
                lu.SGD(),
                samples=batches * 8,
                batch_size=8,
                rule=lu.rules.AdamW(lr=1e-4),
                layers="block",
                trace=False,
                evaluate_every=10**9,
                progress=False,
            )
            values.append(utilisation(replace(result, seconds=time.process_time() - start), task, peak).mfu)
    print("MFU", results, flush=True)
    return {
        model.replace("-", "_"): {
            "median": round_floats(statistics.median(values)),
            "all": [round_floats(value) for value in values],
        }
        for model, values in results.items()
    }


def main(quick: bool) -> None:
    torch.set_num_threads(1)
    seeds = [0] if quick else [0, 1, 2]
    if quick:
        BATCHES.update(dict.fromkeys(BATCHES, 20))
    write(
        "11",
        {
            "about": "Four workers, as many batches for each method. gpt: small-gpt on Python source, perplexity; cnn: "
            "Fashion-MNIST subset, share of wrong answers; cnn_early: the same after fewer batches. MB: put by all. "
            "mean, all: of the mean model; worker0: of that replica alone. tried: at the tuning seed. "
            "gain: how far from no exchange to synchronous SGD.",
            "settings": {
                "workers": WORKERS,
                "batches": BATCHES,
                "batch_size": SIZES,
                "rule": "AdamW",
                "rates": list(RATES),
                "tuning_seed": TUNING_SEED,
                "seeds": seeds,
                "clock": repr(ENGINE),
                "data_hash": CASES["gpt"].task.data_hash,
                "machine": machine_info(),
            },
            **{case: compare(case, tune(case), seeds) for case in CASES},
            "pairs_of_characters": round_floats(compute_bigram_perplexity()),
            "sizes": measure_sizes(),
            "mfu": measure_mfu(1 if quick else 5),
        },
        quick,
    )


if __name__ == "__main__":
    main("--quick" in sys.argv[1:])
