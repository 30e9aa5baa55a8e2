"""What lesson 09 says in numbers: LayUp beside three others and nobody talking, with a slow worker and bad links.

python bench/lessons/lesson_09.py          (about 10 minutes on one core; writes data/results/lesson09.json)
python bench/lessons/lesson_09.py --quick  (two minutes: few seeds; writes into the current folder)

All on the virtual clock.  Each method has, for each kind of data, the learning rate that is best on one grid with four
equal workers, at a seed that is not used again.  Push rules exchange after each batch and the pair average, which is
two messages, after every other one: so all send the same bytes.
"""

import math
import statistics
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import layup_changed
import numpy as np
from store import rounded, write

import minilayup as lu
from minilayup.course import small_task
from minilayup.course.lessons import ballot
from minilayup.experiments.compare import best_rate, tune
from minilayup.runtime.results.result import machine

METHODS: dict[str, lu.Method] = {
    "sync": lu.SyncSGD(4),
    "local": lu.LocalSGD(4, steps=8),
    "gosgd": lu.GoSGD(4, probability=0.25),
    "alone": lu.LayUp(4, probability=0.0),
    "average": lu.LayUp(4),
    "push_sum": lu.LayUp(4, exchange="push-sum", probability=1.0),
    "relaxed": lu.LayUp(4, exchange="relaxed", probability=1.0),
}
RULES = ("average", "push_sum", "relaxed")
DATA = {"skewed": (0.75, 0.65), "sorted": (1.0, 0.6), "alike": (0.0, 0.7)}  # skew; accuracy whose time is taken
FACTORS = (1, 10)
MESSAGES = {  # and whom that concerns: where somebody waits for a lost message, it is sent again, at no cost
    "now": (None, tuple(METHODS)),
    "late": (lu.Link(latency=1.0), ("sync", "local", "gosgd", *RULES)),
    "lost": (lu.Link(loss=0.5), ("gosgd", *RULES)),
}
RATES, TUNING_SEED = (0.05, 0.1, 0.2, 0.4), 100
GRID = list(range(0, 401, 25))  # virtual s of the curves
JUDGED = 300  # virtual s at which accuracies are compared
OPTIONS: dict[str, Any] = {"samples": 12_800, "batch_size": 32, "engine": lu.Virtual(), "evaluate_every": 800}
CACHE = "runs/cache"

Numbers = dict[str, Any]


def summary(runs: Sequence[lu.Result], target: float) -> Numbers:
    """What is kept of a method under one condition."""
    curves = np.array([np.interp(GRID, *run.curve("seconds")) for run in runs])
    times = sorted(run.to_target(target) for run in runs)
    median = statistics.median(times)
    layers = np.array([[point.drift_layers for point in run.points[1:]] for run in runs])
    alone = [np.interp(JUDGED, run.curve("seconds")[0], [point.score_worker0 for point in run.points]) for run in runs]
    return {
        "speed": statistics.fmean(run.samples_per_second for run in runs),
        "times": [time if math.isfinite(time) else None for time in times],
        "time": median if math.isfinite(median) else None,
        "curve": np.round(curves.mean(0), 3).tolist(),
        "scores": np.round(curves[:, GRID.index(JUDGED)], 4).tolist(),
        "score": float(curves[:, GRID.index(JUDGED)].mean()),
        "score_worker0": float(np.mean(alone)),
        "drift": layers.mean((0, 1)).tolist(),
        "MB": statistics.fmean(run.bytes_put for run in runs) / 1e6,
    }


def conditions(task: lu.Task, target: float, rules: Mapping[str, lu.rules.Rule], seeds: Sequence[int]) -> Numbers:
    """Every method with each slow worker and each kind of link."""
    found: Numbers = {}
    for factor in FACTORS:
        found[f"x{factor}"] = {}
        for messages, (link, names) in MESSAGES.items():
            methods = {name: METHODS[name] for name in names}
            runs = lu.compare(task, methods, rule={name: rules[name] for name in names}, seeds=seeds, link=link,
                              slow={3: factor} if factor > 1 else {}, trace=False, cache=CACHE, **OPTIONS)  # fmt: skip
            assert not runs.diverged, runs.diverged
            row = {name: rounded(summary(own, target)) for name, own in runs.results.items()}
            found[f"x{factor}"][messages] = row
            print(task.skew, factor, messages, {name: own["time"] for name, own in row.items()}, flush=True)
    return found


def steps(seeds: Sequence[int]) -> Numbers:
    """For each exchange rule: the steps that each worker makes, and those that count, of 1,200."""
    found: Numbers = {}
    for factor in FACTORS:
        found[f"x{factor}"] = {}
        for messages, (link, _) in MESSAGES.items():
            row = found[f"x{factor}"][messages] = {}
            for name in RULES:
                runs = [ballot.hold(METHODS[name], {3: factor}, seed=seed, link=link) for seed in seeds]
                made, counted = (np.mean([f(run) for run in runs], axis=0) for f in (ballot.made, ballot.counted))
                row[name] = {"made": made.round(1).tolist(), "counted": counted.round(1).tolist(),
                             "share": float(counted.sum() / made.sum())}  # fmt: skip
            print("steps", factor, messages, {name: own["counted"] for name, own in row.items()}, flush=True)
    return found


def main(quick: bool) -> None:
    seeds = [0] if quick else [0, 1, 2, 3, 4]
    rates, cells = {}, {}
    for data, (skew, target) in DATA.items():
        task = small_task().skewed(skew)
        rules = dict.fromkeys(METHODS, lu.rules.SGD())
        tried = tune(task, METHODS, rules, RATES, [TUNING_SEED], CACHE, slow={}, link=None, schedule=None, **OPTIONS)
        rates[data] = {name: best_rate(scores) for name, scores in tried.items()}
        print(data, rates[data], flush=True)
        cells[data] = conditions(task, target, {name: lu.rules.SGD(lr=lr) for name, lr in rates[data].items()}, seeds)
    settings = {
        "task": "Fashion-MNIST subset", "model": "mlp, 2 hidden layers of 64", **OPTIONS, "engine": repr(lu.Virtual()),
        "methods": {name: str(method) for name, method in METHODS.items()}, "rates": rates, "grid": RATES,
        "tuning_seed": TUNING_SEED, "seeds": seeds, "targets": {data: target for data, (_, target) in DATA.items()},
        "seconds": GRID, "judged": JUDGED, "machine": machine(),
    }  # fmt: skip
    about = (
        "Four workers, worker 3 slower; by data, factor, messages (at once, 1 s late, half of them lost; who is "
        "missing is as at once) and method. speed: samples a virtual second. times: virtual s to the target, the "
        "fastest seed first; time: their median; null: never in this run. curve: mean accuracy at settings.seconds. "
        "score, scores: at settings.judged; score_worker0: of worker 0's replica. drift: of each layer, mean over the "
        "run. steps: made by each worker, and those that got into the mean model, of 1,200."
    )
    changed = layup_changed.everything(quick, {data: own["average"] for data, own in rates.items()})
    found = {"about": about, "settings": settings, "cells": cells, "steps": steps(seeds[:3]), "changed": changed}
    write("09", found, quick)


if __name__ == "__main__":
    main("--quick" in sys.argv[1:])
