"""What lesson 11 says in numbers: what bytes buy a small GPT, and a CNN, on the virtual clock; and the MFU of two GPTs.

python bench/lessons/lesson_11.py          (about 6 minutes on one core; writes data/results/lesson11.json)
python bench/lessons/lesson_11.py --quick  (half a minute: one seed, few batches; writes into the current folder)

Runs are kept in runs/cache: who is interrupted goes on there.
"""

import math
import statistics
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from store import rounded, write

import minilayup as lu
from minilayup.course.lessons.lesson_11 import BATCHES, METHODS, SIZES, WORKERS
from minilayup.experiments.flops import count_flops, measured_peak, utilisation
from minilayup.experiments.trials import Trial, run_all
from minilayup.runtime.results.result import machine

RATES = (0.001, 0.002, 0.004, 0.008)  # the grid of every method and model
TUNING_SEED = 100  # at which the rate is chosen: that with the lowest test loss (or error) at the end
ENGINE = lu.Virtual(cost="flops")
CASES: dict[str, tuple[lu.Task, list[str]]] = {
    "gpt": (lu.tasks.python_source("small-gpt"), list(METHODS)),
    "cnn": (lu.tasks.fashion_mnist("cnn"), ["sync", "local20", "layup", "alone"]),
    "cnn_early": (lu.tasks.fashion_mnist("cnn"), ["sync", "local20", "alone"]),
}
Numbers = dict[str, Any]


def trial(case: str, name: str, lr: float, seed: int) -> Trial:
    """One run, evaluated at the end alone."""
    size = SIZES[case]
    return Trial(CASES[case][0], METHODS[name], {
        "samples": BATCHES[case] * WORKERS * size, "batch_size": size, "rule": lu.rules.AdamW(lr=lr), "engine": ENGINE,
        "layers": "block", "seed": seed, "trace": False, "evaluate_every": 10**9, "slow": {},
    })  # fmt: skip


def run(trials: Sequence[Trial]) -> list[lu.Result]:
    """All of them, by all cores; each is kept.  None may diverge."""
    found: dict[int, lu.Result] = {}
    for place, outcome in run_all(trials, "runs/cache"):
        if isinstance(outcome, lu.Diverged):
            raise outcome
        found[place] = outcome
    return [found[place] for place in range(len(trials))]


def wrong(result: lu.Result, score: float) -> float:
    """Perplexity, or test error: the lower the better."""
    return math.exp(score) if result.metric == "loss" else 1 - score


def tune(case: str) -> dict[str, dict[float, float]]:
    """{method: {learning rate: perplexity or error}}."""
    places = [(name, lr) for name in CASES[case][1] for lr in RATES]
    runs = run([trial(case, name, lr, TUNING_SEED) for name, lr in places])
    found: dict[str, dict[float, float]] = {name: {} for name in CASES[case][1]}
    for (name, lr), result in zip(places, runs):
        found[name][lr] = wrong(result, result.score)
    return found


def compare(case: str, tried: Mapping[str, Mapping[float, float]], seeds: Sequence[int]) -> Numbers:
    """Each method at its rate, once for each seed."""
    names = CASES[case][1]
    rates = {name: min(tried[name], key=tried[name].__getitem__) for name in names}
    places = [(name, seed) for name in names for seed in seeds]
    runs = dict(zip(places, run([trial(case, name, rates[name], seed) for name, seed in places])))
    found = {}
    for name in names:
        own = [runs[name, seed] for seed in seeds]
        mean = [wrong(result, result.score) for result in own]
        worker0 = [wrong(result, result.points[-1].score_worker0) for result in own]
        found[name] = {
            "method": str(METHODS[name]),
            "lr": rates[name],
            "tried": {f"{lr:g}": rounded(value) for lr, value in tried[name].items()},
            "MB": [rounded(result.bytes_put / 1e6) for result in own],
            "MB_mean": rounded(statistics.fmean(result.bytes_put / 1e6 for result in own)),
            "mean": round(statistics.fmean(mean), 4),
            "std": rounded(statistics.stdev(mean) if len(mean) > 1 else 0.0),
            "all": [rounded(value) for value in mean],
            "worker0": round(statistics.fmean(worker0), 4),
            "worker0_all": [rounded(value) for value in worker0],
            "drift": rounded(statistics.fmean(result.points[-1].drift for result in own)),
        }
        print(case, name, *(f"{key} {found[name][key]}" for key in ("lr", "tried", "MB_mean", "all", "worker0_all")),
              flush=True)  # fmt: skip
    alone, sync = (found[name]["mean"] for name in ("alone", "sync"))
    for own in found.values():
        own["gain"] = rounded((alone - own["mean"]) / (alone - sync))
    return found


def pairs_of_characters() -> float:
    """The perplexity of a table that counts which character follows which: what a GPT has to beat."""
    task = CASES["gpt"][0]
    train, test = (rows.source[0].long().unfold(1, 2, 1).flatten(0, 1) for rows in (task.train, task.test))
    counts = torch.full((128, 128), 0.02)
    counts.index_put_((train[:, 0], train[:, 1]), torch.ones(len(train)), accumulate=True)
    chances = counts / counts.sum(1, keepdim=True)
    return math.exp(-chances[test[:, 0], test[:, 1]].log().mean().item())


def sizes() -> Numbers:
    """Operations of a batch, bytes of the weights, and how many of one there are for each of the other."""
    found = {}
    for case in ("gpt", "cnn"):
        task, model = CASES[case][0], CASES[case][0].model()
        own = count_flops(task, model, task.train.batch(torch.arange(SIZES[case])))
        weights = sum(p.numel() for p in model.parameters())
        flops = own.forward + own.backward
        found[case] = {"weights": weights, "kB": rounded(weights * 4 / 1e3), "batch": SIZES[case],
                       "MFLOP": rounded(flops / 1e6), "flops_per_byte": rounded(flops / weights / 4)}  # fmt: skip
    return found


def mfu(rounds: int) -> Numbers:
    """One thread trains two GPTs in turn, each held against the peak that was measured right before.

    Seconds are those that the thread had the processor for: what else the machine does meanwhile takes nothing away.
    """
    found: dict[str, list[float]] = {"small-gpt": [], "gpt": []}
    for _ in range(rounds):
        for (model, own), batches in zip(found.items(), (400, 50)):
            task = lu.tasks.python_source(model)
            task = replace(task, test=task.test.batch(torch.arange(8)))  # it is not what is measured
            peak, began = measured_peak(threads=1, size=512, repeats=200), time.process_time()
            done = lu.train(task, lu.SGD(), samples=batches * 8, batch_size=8, rule=lu.rules.AdamW(lr=1e-4),
                            layers="block", trace=False, evaluate_every=10**9, progress=False)  # fmt: skip
            own.append(utilisation(replace(done, seconds=time.process_time() - began), task, peak).mfu)
    print("MFU", found, flush=True)
    return {
        model.replace("-", "_"): {"median": rounded(statistics.median(own)), "all": [rounded(value) for value in own]}
        for model, own in found.items()
    }


def main(quick: bool) -> None:
    torch.set_num_threads(1)
    seeds = [0] if quick else [0, 1, 2]
    if quick:
        BATCHES.update(dict.fromkeys(BATCHES, 20))
    write("11", {
        "about": "Four workers, as many batches for each method. gpt: small-gpt on Python source, perplexity; cnn: "
        "Fashion-MNIST subset, share of wrong answers; cnn_early: the same after fewer batches. MB: put by all. "
        "mean, all: of the mean model; worker0: of that replica alone. tried: at the tuning seed. gain: how far from "
        "no exchange to synchronous SGD.",
        "settings": {
            "workers": WORKERS, "batches": BATCHES, "batch_size": SIZES, "rule": "AdamW", "rates": list(RATES),
            "tuning_seed": TUNING_SEED, "seeds": seeds, "clock": repr(ENGINE), "machine": machine(),
        },
        **{case: compare(case, tune(case), seeds) for case in CASES},
        "pairs_of_characters": rounded(pairs_of_characters()),
        "sizes": sizes(),
        "mfu": mfu(1 if quick else 5),
    }, quick)  # fmt: skip


if __name__ == "__main__":
    main("--quick" in sys.argv[1:])
