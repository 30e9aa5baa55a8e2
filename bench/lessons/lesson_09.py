"""Compare LayUp with three baselines and with independent workers, under stragglers and unreliable links.

    python bench/lessons/lesson_09.py [--quick]

Writes data/results/lesson09.json in about 10 minutes on one core.
``--quick`` writes a reduced run to the current directory (two minutes, few seeds).

All runs use the virtual clock. For each sharding, every method is tuned on the same grid with four equal workers and a
separate seed. Push rules exchange after every batch. Pairwise averaging needs two messages and exchanges after every
second batch, so all exchange rules send the same number of bytes.
"""

import math
import statistics
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import ballot
import layup_changed
import numpy as np
from store import round_floats, write

import minilayup as lu
from minilayup.course import small_task
from minilayup.display.json_output import machine_info
from minilayup.experiments.compare import best_rate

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
DATA = {"skewed": (0.75, 0.65), "sorted": (1.0, 0.6), "alike": (0.0, 0.7)}  # (label skew, target accuracy)
FACTORS = (1, 10)
LINKS = {  # (link, affected methods). Without latency, resending a lost message takes no time.
    "now": (None, tuple(METHODS)),
    "late": (lu.Link(latency=1.0), ("sync", "local", "gosgd", *RULES)),
    "lost": (lu.Link(loss=0.5), ("gosgd", *RULES)),
}
RATES = (0.05, 0.1, 0.2, 0.4)
TUNING_SEED = 100
GRID = list(range(0, 401, 25))  # Virtual seconds at which the curves are sampled.
SCORE_TIME = 300  # Virtual time at which accuracies are compared.
OPTIONS: dict[str, Any] = {"samples": 12_800, "batch_size": 32, "engine": lu.Virtual(), "evaluate_every": 800}
CACHE = "runs/cache"

Record = dict[str, Any]


def summarize_runs(runs: Sequence[lu.Result], target: float) -> Record:
    """Summarize the runs of one method under one condition."""
    curves = np.array([np.interp(GRID, *run.curve("seconds")) for run in runs])
    times = sorted(run.to_target(target) for run in runs)
    median = statistics.median(times)
    layers = np.array([[point.drift_layers for point in run.points[1:]] for run in runs])
    worker0_scores = [
        np.interp(SCORE_TIME, run.curve("seconds")[0], [point.score_worker0 for point in run.points]) for run in runs
    ]
    return {
        "speed": statistics.fmean(run.samples_per_second for run in runs),
        "times": [time if math.isfinite(time) else None for time in times],
        "time": median if math.isfinite(median) else None,
        "curve": np.round(curves.mean(0), 3).tolist(),
        "scores": np.round(curves[:, GRID.index(SCORE_TIME)], 4).tolist(),
        "score": float(curves[:, GRID.index(SCORE_TIME)].mean()),
        "score_worker0": float(np.mean(worker0_scores)),
        "drift": layers.mean((0, 1)).tolist(),
        "MB": statistics.fmean(run.bytes_put for run in runs) / 1e6,
    }


def sweep_conditions(task: lu.Task, target: float, rules: Mapping[str, lu.rules.Rule], seeds: Sequence[int]) -> Record:
    """Run the methods with every combination of straggler and link."""
    results: Record = {}
    for factor in FACTORS:
        results[f"x{factor}"] = {}
        for link_name, (link, names) in LINKS.items():
            methods = {name: METHODS[name] for name in names}
            comparison = lu.compare(
                task,
                methods,
                rule={name: rules[name] for name in names},
                seeds=seeds,
                link=link,
                slow={3: factor} if factor > 1 else {},
                trace=False,
                cache=CACHE,
                **OPTIONS,
            )
            assert not comparison.diverged, comparison.diverged
            row = {name: round_floats(summarize_runs(entry, target)) for name, entry in comparison.results.items()}
            results[f"x{factor}"][link_name] = row
            print(task.skew, factor, link_name, {name: entry["time"] for name, entry in row.items()}, flush=True)
    return results


def count_steps(seeds: Sequence[int]) -> Record:
    """Count how many of 1,200 steps each worker takes, and how many reach the averaged model, per exchange rule."""
    results: Record = {}
    for factor in FACTORS:
        results[f"x{factor}"] = {}
        for link_name, (link, _) in LINKS.items():
            row = results[f"x{factor}"][link_name] = {}
            for name in RULES:
                runs = [ballot.hold(METHODS[name], {3: factor}, seed=seed, link=link) for seed in seeds]
                taken = np.mean([ballot.made(run) for run in runs], axis=0)
                effective = np.mean([ballot.counted(run) for run in runs], axis=0)
                row[name] = {
                    "made": taken.round(1).tolist(),
                    "counted": effective.round(1).tolist(),
                    "share": float(effective.sum() / taken.sum()),
                }
            print("steps", factor, link_name, {name: entry["counted"] for name, entry in row.items()}, flush=True)
    return results


def main(quick: bool) -> None:
    """Tune the methods, run all measurements and save them."""
    seeds = [0] if quick else [0, 1, 2, 3, 4]
    rates = {}
    cells = {}
    for data, (skew, target) in DATA.items():
        task = small_task().skewed(skew)
        tuning = lu.compare(
            task, METHODS, rule=lu.rules.SGD(), rates=RATES, tuning_seeds=[TUNING_SEED], seeds=1, cache=CACHE, **OPTIONS
        )
        rates[data] = {name: best_rate(scores) for name, scores in tuning.tried.items()}
        print(data, rates[data], flush=True)
        cells[data] = sweep_conditions(
            task, target, {name: lu.rules.SGD(lr=lr) for name, lr in rates[data].items()}, seeds
        )

    settings = {
        "task": "Fashion-MNIST subset",
        "model": "mlp, 2 hidden layers of 64",
        **OPTIONS,
        "engine": repr(lu.Virtual()),
        "methods": {name: str(method) for name, method in METHODS.items()},
        "rates": rates,
        "grid": RATES,
        "tuning_seed": TUNING_SEED,
        "seeds": seeds,
        "targets": {data: target for data, (_, target) in DATA.items()},
        "seconds": GRID,
        "judged": SCORE_TIME,
        "machine": machine_info(),
    }
    about = (
        "Four workers, worker 3 slower; by data, factor, messages (at once, 1 s late, half of them lost; who is "
        "missing is as at once) and method. speed: samples a virtual second. times: virtual s to the target, the "
        "fastest seed first; time: their median; null: never in this run. curve: mean accuracy at settings.seconds. "
        "score, scores: at settings.judged; score_worker0: of worker 0's replica. drift: of each layer, mean over the "
        "run. steps: made by each worker, and those that got into the mean model, of 1,200."
    )
    ablations = layup_changed.run_ablations(quick, {data: by_method["average"] for data, by_method in rates.items()})
    results = {
        "about": about,
        "settings": settings,
        "cells": cells,
        "steps": count_steps(seeds[:3]),
        "changed": ablations,
    }
    write("09", results, quick)


if __name__ == "__main__":
    main("--quick" in sys.argv[1:])
