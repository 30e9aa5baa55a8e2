"""Compare the methods that unlock backpropagation, on the same data with the same four threads.

    python bench/lessons/lesson_12.py [--quick]

Writes data/results/lesson12.json in about 40 minutes on two cores.
``--quick`` writes a reduced run to the current directory (two minutes, one seed, few samples).

All runs use the virtual clock. Every method is tuned on the same grid (divided by ten with momentum 0.9) with a
separate seed. If a run diverges at the selected learning rate, the next best one is used.
"""

import statistics
import sys
from typing import Any

from store import round_floats, sample_std, write

import minilayup as lu
from minilayup.course.figures.schedules import METHODS as FIGURE_METHODS
from minilayup.course.figures.schedules import schedule
from minilayup.experiments.compare import best_rate, tune
from minilayup.experiments.footprint import footprint
from minilayup.runtime.results.serialization import machine_info

METHODS: dict[str, lu.Method] = {  # The figure's methods and some variants.
    **{name: method for name, method in FIGURE_METHODS.items() if name != "in_parts"},
    "momentum": lu.Pipeline(4, weights="live"),
    "compensated": lu.Pipeline(4, weights="live", compensated=True),
    "dni": lu.DNI(4, conditioned=False),
    "bll_released": lu.BLL(4, feedback="released"),
}
MOMENTUM = dict.fromkeys(("momentum", "compensated"), 0.9)  # Only the spike compensation test uses momentum.
RATES = (0.00625, 0.0125, 0.025, 0.05, 0.1, 0.2, 0.4)
TUNING_SEED = 100
SEEDS = [0, 1, 2]
BATCH = 64
SAMPLES = 60_032
CACHE = "runs/cache"
TUNING_OPTIONS: dict[str, Any] = {"slow": {}, "link": None, "schedule": None}


def make_options(quick: bool) -> dict[str, Any]:
    """Return the training arguments that all runs share."""
    samples = 6_400 if quick else SAMPLES
    return {"samples": samples, "batch_size": BATCH, "engine": lu.Virtual(), "evaluate_every": samples}


def tune_methods(task: lu.Task, train_options: dict[str, Any]) -> dict[str, dict[float, float]]:
    """Return the score by method and learning rate, with the grid scaled for each method's momentum."""
    results: dict[str, dict[float, float]] = {}
    for momentum in (0.0, 0.9):
        methods = {name: method for name, method in METHODS.items() if MOMENTUM.get(name, 0.0) == momentum}
        rates = [rate * (1 - momentum) for rate in RATES]
        results |= tune(
            task,
            methods,
            dict.fromkeys(methods, make_optimizer(momentum)),
            rates,
            [TUNING_SEED],
            CACHE,
            **train_options,
            **TUNING_OPTIONS,
        )
    return {name: results[name] for name in METHODS}


def make_optimizer(momentum: float, rate: float = 0.1) -> lu.rules.SGD:
    """Create SGD with the given momentum and learning rate."""
    return lu.rules.SGD(lr=rate, momentum=momentum)


def summarize_runs(
    task: lu.Task, method: lu.Method, runs: list[lu.Result], rate: float, momentum: float
) -> dict[str, Any]:
    """Summarize a method's runs. "MB" is the peak of activations and gradients plus persistent memory."""
    peak = footprint(task, method, samples=40 * BATCH, batch_size=BATCH)
    scores = [100 * run.score for run in runs]
    return {
        "method": str(method),
        "threads": method.threads,
        "rate": rate,
        "momentum": momentum,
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


def main(quick: bool) -> None:
    """Tune the methods, compare them and save the results."""
    task = lu.tasks.fashion_mnist("cnn")
    train_options = make_options(quick)
    seeds = [0] if quick else SEEDS
    scores = tune_methods(task, train_options)
    while True:
        rates = {name: best_rate(by_rate) for name, by_rate in scores.items()}
        print(rates, flush=True)
        rules = {name: make_optimizer(MOMENTUM.get(name, 0.0), rate) for name, rate in rates.items()}
        comparison = lu.compare(task, METHODS, rule=rules, seeds=seeds, cache=CACHE, **train_options)
        if not comparison.diverged:
            break
        for name in comparison.diverged:
            score = scores[name].pop(rates[name])
            print(f"{name} diverged at lr={rates[name]}, which scored {score} during tuning.", flush=True)

    rows = {
        name: round_floats(summarize_runs(task, METHODS[name], method_runs, rates[name], MOMENTUM.get(name, 0.0)))
        for name, method_runs in comparison.results.items()
    }
    for name, summary in rows.items():
        print(name, summary, flush=True)

    settings = {
        "task": "Fashion-MNIST subset",
        "model": "cnn",
        **train_options,
        "engine": repr(lu.Virtual()),
        "grid": RATES,
        "tuning_seed": TUNING_SEED,
        "seeds": seeds,
        "machine": machine_info(),
    }
    about = (
        "By method: test accuracy in %, mean and standard deviation over the seeds; virtual seconds of the run; MB at "
        "their most, with the weights; mean staleness of the writes; share of the time in which a thread waits.  "
        "Schedules: see minilayup/course/figures/schedules.py."
    )
    schedules = {name: schedule(task, name) for name in FIGURE_METHODS}
    write("12", {"about": about, "settings": settings, "methods": rows, "schedules": schedules}, quick)


if __name__ == "__main__":
    main("--quick" in sys.argv[1:])
