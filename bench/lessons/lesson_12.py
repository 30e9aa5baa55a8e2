"""What lesson 12 says in numbers: each way to unlock backpropagation, on the same data, with the same four threads.

python bench/lessons/lesson_12.py          (about 40 minutes on two cores; writes data/results/lesson12.json)
python bench/lessons/lesson_12.py --quick  (two minutes: one seed, few samples; writes into the current folder)

All on the virtual clock.  Each method has the learning rate that is best on one grid (a tenth of it with momentum 0.9),
at a seed that is not used again; one with which a run diverges after all gives way to the next best.
"""

import statistics
import sys
from typing import Any

from store import rounded, write

import minilayup as lu
from minilayup.course.figures.schedules import METHODS as SHOWN
from minilayup.course.figures.schedules import schedule
from minilayup.experiments.compare import best_rate, tune
from minilayup.experiments.footprint import footprint
from minilayup.runtime.results.result import machine

METHODS: dict[str, lu.Method] = {  # those of the figure, and variants
    **{name: method for name, method in SHOWN.items() if name != "in_parts"},
    "momentum": lu.Pipeline(4, weights="live"),
    "compensated": lu.Pipeline(4, weights="live", compensated=True),
    "dni": lu.DNI(4, conditioned=False),
    "bll_released": lu.BLL(4, feedback="released"),
}
MOMENTUM = dict.fromkeys(("momentum", "compensated"), 0.9)  # what spike compensation is for; all others have none
RATES, TUNING_SEED, SEEDS = (0.00625, 0.0125, 0.025, 0.05, 0.1, 0.2, 0.4), 100, [0, 1, 2]
BATCH, SAMPLES = 64, 60_032
CACHE = "runs/cache"
REST: dict[str, Any] = {"slow": {}, "link": None, "schedule": None}


def options(quick: bool) -> dict[str, Any]:
    samples = 6_400 if quick else SAMPLES
    return {"samples": samples, "batch_size": BATCH, "engine": lu.Virtual(), "evaluate_every": samples}


def tried(task: lu.Task, given: dict[str, Any]) -> dict[str, dict[float, float]]:
    """{method: {learning rate: score}}, on the grid of the method's momentum."""
    found: dict[str, dict[float, float]] = {}
    for momentum in (0.0, 0.9):
        methods = {name: method for name, method in METHODS.items() if MOMENTUM.get(name, 0.0) == momentum}
        rates = [rate * (1 - momentum) for rate in RATES]
        found |= tune(
            task, methods, dict.fromkeys(methods, rule(momentum)), rates, [TUNING_SEED], CACHE, **given, **REST
        )
    return {name: found[name] for name in METHODS}


def rule(momentum: float, rate: float = 0.1) -> lu.rules.SGD:
    return lu.rules.SGD(lr=rate, momentum=momentum)


def row(task: lu.Task, method: lu.Method, runs: list[lu.Result], rate: float, momentum: float) -> dict[str, Any]:
    """What is kept of a method's runs.  MB: activations and gradients at their most, and what lasts."""
    most = footprint(task, method, samples=40 * BATCH, batch_size=BATCH)
    scores = [100 * run.score for run in runs]
    return {
        "method": str(method),
        "threads": method.threads,
        "rate": rate,
        "momentum": momentum,
        "scores": scores,
        "score": statistics.fmean(scores),
        "std": statistics.stdev(scores) if len(scores) > 1 else 0.0,
        "seconds": statistics.fmean(run.seconds for run in runs),
        "MB": (most.together + most.kept) / 1e6,
        "MB_moving": most.together / 1e6,
        "MB_kept": most.kept / 1e6,
        "staleness": statistics.fmean(run.trace.mean_staleness() for run in runs),
        "waiting": statistics.fmean(share for run in runs for share in run.waiting),
    }


def main(quick: bool) -> None:
    task, given, seeds = lu.tasks.fashion_mnist("cnn"), options(quick), [0] if quick else SEEDS
    scores = tried(task, given)
    while True:
        rates = {name: best_rate(own) for name, own in scores.items()}
        print(rates, flush=True)
        rules = {name: rule(MOMENTUM.get(name, 0.0), rate) for name, rate in rates.items()}
        runs = lu.compare(task, METHODS, rule=rules, seeds=seeds, cache=CACHE, **given)
        if not runs.diverged:
            break
        for name in runs.diverged:
            print(name, "diverges with", rates[name], "where it had", scores[name].pop(rates[name]), flush=True)
    rows = {
        name: rounded(row(task, METHODS[name], own, rates[name], MOMENTUM.get(name, 0.0)))
        for name, own in runs.results.items()
    }
    for name, own in rows.items():
        print(name, own, flush=True)
    settings = {
        "task": "Fashion-MNIST subset", "model": "cnn", **given, "engine": repr(lu.Virtual()), "grid": RATES,
        "tuning_seed": TUNING_SEED, "seeds": seeds, "machine": machine(),
    }  # fmt: skip
    about = (
        "By method: test accuracy in %, mean and standard deviation over the seeds; virtual seconds of the run; MB at "
        "their most, with the weights; mean staleness of the writes; share of the time in which a thread waits.  "
        "Schedules: see minilayup/course/figures/schedules.py."
    )
    shown = {name: schedule(task, name) for name in SHOWN}
    write("12", {"about": about, "settings": settings, "methods": rows, "schedules": shown}, quick)


if __name__ == "__main__":
    main("--quick" in sys.argv[1:])
