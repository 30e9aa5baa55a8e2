"""Measure throughput and accuracy with one straggler, over three seeds on the virtual clock.

    python bench/lessons/lesson_00.py [--quick]

Writes data/results/lesson00.json.
``--quick`` writes a reduced run to the current directory (one seed).
"""

import statistics
import sys
from dataclasses import replace
from functools import partial

import torch
from store import sample_std, write

import minilayup as lu
from minilayup import course
from minilayup.display.json_output import machine_info

METHODS = [lu.SyncSGD(4), lu.Hogwild(4), lu.LayUp(4)]
SECONDS = 60.0  # Virtual seconds: 20 batches per worker at 1 s forward and 2 s backward.
BATCH = 50


def tune_overview(quick: bool) -> dict[str, float]:
    """Return each method's best learning rate for the lesson's overview, by mean accuracy over both conditions."""
    methods = [lu.SyncSGD(3), lu.Hogwild(3), lu.PDASGD(forward=1, backward=2), lu.LayUp(3, probability=1.0)]
    options = {"seconds": 30 if quick else 300, "engine": "virtual", "evaluate_every": 1_280, "progress": False}

    def score(method: lu.Method, lr: float) -> float:
        try:
            runs = [
                lu.train(course.small_task(), method, lr=lr, seed=seed, slow=slow, **options)
                for seed in (100, 101)
                for slow in ({}, {2: 4.0})
            ]
        except lu.Diverged:
            return 0.0
        return statistics.fmean(statistics.fmean(run.curve("seconds")[1]) for run in runs)

    return {method.name: max((0.05, 0.1, 0.2, 0.4, 0.8), key=partial(score, method)) for method in methods}


def main(quick: bool) -> None:
    task = course.small_task()
    task = replace(task, test=task.test.batch(torch.arange(1000)), name="Fashion-MNIST subset, small mlp")
    seeds = range(1 if quick else 3)
    results: dict[str, dict[str, dict[str, float]]] = {}
    for factor in (1, 4, 10):
        for method in METHODS:
            runs = [
                lu.train(
                    task,
                    method,
                    seconds=SECONDS - 0.5,
                    batch_size=BATCH,
                    rule=lu.rules.SGD(lr=0.1),
                    seed=seed,
                    engine=lu.Virtual(jitter=0),
                    slow={0: float(factor)},
                    trace=False,
                    progress=False,
                )
                for seed in seeds
            ]
            scores = [run.score for run in runs]
            baseline_samples = results.get("x1", {}).get(method.name, {}).get("samples", runs[0].samples)
            results.setdefault(f"x{factor}", {})[method.name] = {
                "samples": runs[0].samples,
                "kept": runs[0].samples / baseline_samples,
                "accuracy": statistics.fmean(scores),
                "spread": sample_std(scores),
            }

    settings = {
        "task": task.name,
        "seconds": SECONDS,
        "batch_size": BATCH,
        "lr": 0.1,
        "seeds": list(seeds),
        "workers": 4,
    }
    write("00", {"settings": settings, "machine": machine_info(), "rates": tune_overview(quick), **results}, quick)


if __name__ == "__main__":
    main("--quick" in sys.argv[1:])
