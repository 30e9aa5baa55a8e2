"""Compare pipelines and local learning with backpropagation, on the same data with the same four threads.

    python bench/lessons/lesson_12.py [--quick] [--only NAME ...]

Writes data/results/lesson12.json in about 50 minutes on two cores.
``--quick`` writes a reduced run to the current directory (two minutes, one seed, few samples).
``--only`` measures the named methods and keeps the stored rows of the others.

All runs use the virtual clock. Every method is tuned on the same grid (divided by ten with momentum 0.9) with a
separate seed. If a run diverges at the selected learning rate, the next best one is used.
"""

import argparse
import statistics
from collections.abc import Sequence
from typing import Any

from schedules import METHODS as FIGURE_METHODS
from schedules import MICRO_BATCHES, schedule
from store import round_floats, sample_std, write

import minilayup as lu
from minilayup.course.resources import stored
from minilayup.display.json_output import machine_info
from minilayup.experiments.compare import best_rate
from minilayup.experiments.footprint import footprint

METHODS: dict[str, lu.Method] = {  # The figure's methods and some variants.
    **FIGURE_METHODS,
    "momentum": lu.Pipeline(4, weights="live"),
    "compensated": lu.Pipeline(4, weights="live", compensated=True),
    "dni": lu.DNI(4, conditioned=False),
    "bll_released": lu.BLL(4, feedback="released"),
}
MOMENTUM = dict.fromkeys(("momentum", "compensated"), 0.9)  # Only the spike compensation test uses momentum.
EXTRA_OPTIONS = {"in_parts": {"micro_batches": MICRO_BATCHES}}
RATES = (0.00625, 0.0125, 0.025, 0.05, 0.1, 0.2, 0.4)
TUNING_SEED = 100
SEEDS = [0, 1, 2]
BATCH = 64
SAMPLES = 60_032
CACHE = "runs/cache"
ABOUT = (
    "By method: test accuracy in % (mean and standard deviation over the seeds), the run's virtual seconds, peak "
    "memory in MB including the weights, mean staleness of the updates, and the fraction of the time that a thread "
    f"is idle. Only in_parts is measured with micro-batches, {MICRO_BATCHES} per batch. "
    "Schedules: see bench/lessons/schedules.py."
)


def make_options(quick: bool) -> dict[str, Any]:
    """Return the training arguments that all runs share."""
    samples = 6_400 if quick else SAMPLES
    return {"samples": samples, "batch_size": BATCH, "engine": lu.Virtual(), "evaluate_every": samples}


def measure_method(task: lu.Task, name: str, seeds: Sequence[int], shared_options: dict[str, Any]) -> dict[str, Any]:
    """Tune the learning rate of ``METHODS[name]``, train with each seed, and return the method's row of results."""
    methods = {name: METHODS[name]}
    options = shared_options | EXTRA_OPTIONS.get(name, {})
    momentum = MOMENTUM.get(name, 0.0)
    rates = [rate * (1 - momentum) for rate in RATES]
    optimizer = lu.rules.SGD(lr=0.1, momentum=momentum)
    tuning = lu.compare(
        task, methods, rule=optimizer, rates=rates, tuning_seeds=[TUNING_SEED], seeds=1, cache=CACHE, **options
    )
    scores = tuning.tried[name]

    while True:
        rate = best_rate(scores)
        optimizer = lu.rules.SGD(lr=rate, momentum=momentum)
        comparison = lu.compare(task, methods, rule=optimizer, seeds=seeds, cache=CACHE, **options)
        if not comparison.diverged:
            return summarize_runs(task, name, comparison.results[name], rate)
        print(f"{name} diverged at lr={rate}, which scored {scores.pop(rate)} during tuning.", flush=True)


def summarize_runs(task: lu.Task, name: str, runs: list[lu.Result], rate: float) -> dict[str, Any]:
    """Summarize a method's runs. "MB" is the peak of activations and gradients plus persistent memory."""
    method = METHODS[name]
    extra_options = EXTRA_OPTIONS.get(name, {})
    peak = footprint(task, method, samples=40 * BATCH, batch_size=BATCH, **extra_options)
    scores = [100 * run.score for run in runs]
    return {
        "method": ", ".join([str(method), *(f"{key}={value}" for key, value in extra_options.items())]),
        "threads": method.threads,
        "rate": rate,
        "momentum": MOMENTUM.get(name, 0.0),
        "scores": scores,
        "score": statistics.fmean(scores),
        "std": sample_std(scores),
        "seconds": statistics.fmean(run.seconds for run in runs),
        "MB": (peak.together + peak.kept) / 1e6,
        "MB_moving": peak.together / 1e6,
        "MB_kept": peak.kept / 1e6,
        "staleness": statistics.fmean(run.trace.mean_staleness() for run in runs),
        "waiting": statistics.fmean(share for run in runs for share in run.waiting),
    }


def main(quick: bool, only: Sequence[str] | None) -> None:
    """Measure the methods named in ``only``, or all of them, and save the results."""
    task = lu.tasks.fashion_mnist("cnn")
    options = make_options(quick)
    seeds = [0] if quick else SEEDS
    rows = stored("lesson12")["methods"] if only else {}
    for name in only or METHODS:
        rows[name] = round_floats(measure_method(task, name, seeds, options))
        print(name, rows[name], flush=True)

    settings = {
        "task": "Fashion-MNIST subset",
        "model": "cnn",
        **options,
        "engine": repr(lu.Virtual()),
        "grid": RATES,
        "tuning_seed": TUNING_SEED,
        "seeds": seeds,
        "machine": machine_info(),
    }
    rows = {name: rows[name] for name in METHODS}
    schedules = {name: schedule(task, name) for name in FIGURE_METHODS}
    write("12", {"about": ABOUT, "settings": settings, "methods": rows, "schedules": schedules}, quick)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--only", nargs="+", choices=list(METHODS), metavar="NAME")
    main(**vars(parser.parse_args()))
