"""Tiny tasks and synthetic results for the tests of comparisons."""

from dataclasses import replace
from functools import cache, partial

import torch

import minilayup as lu
from minilayup.models import mlp

METHODS = [lu.SGD(), lu.SyncSGD(2), lu.Hogwild(2), lu.PDASGD(1, 1), lu.LayUp(2)]
QUADRATIC = lu.tasks.quadratic(eigenvalues=(1.0,))  # A built-in task, so its runs can be cached.


def toy_task(name: str = "toy") -> lu.Task:
    x = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
    y = torch.arange(64) % 3
    model = partial(mlp, width=4, hidden=1, inputs=4, classes=3)
    return lu.Task(model, (x, y), (x, y), lu.tasks.classification_loss, lu.tasks.classification_accuracy, name)


def compare(methods, task: lu.Task | None = None, **options) -> lu.Comparison:
    """Run a short comparison on the virtual clock, without tuning unless ``rates`` is passed."""
    defaults = {"engine": "virtual", "samples": 96, "batch_size": 8, "seeds": 2, "progress": False}
    defaults["evaluate_every"] = options.get("samples", 96) // 2  # The default ten would cost more than the training.
    if "rates" not in options:
        defaults["rule"] = lu.rules.SGD()
    return lu.compare(task or toy_task(), methods, **{**defaults, **options})


@cache
def _template_run() -> lu.Result:
    return compare([lu.SGD()], seeds=1).first_run


def _make_run(seed: int, scores: list[float], *, samples: int, seconds: float, unit: str) -> lu.Result:
    """Return a result with the given accuracies, evaluated ``samples`` samples and ``seconds`` seconds apart."""
    run = _template_run()
    points = [
        replace(run.points[0], samples=samples * step, updates=step, seconds=seconds * step, score=score)
        for step, score in enumerate(scores)
    ]
    totals = {"samples": points[-1].samples, "seconds": points[-1].seconds}
    return replace(run, points=points, unit=unit, **totals, settings={**run.settings, "seed": seed})


def runs_with_scores(*curves: list[float], seconds: float = 2.0) -> list[lu.Result]:
    """Return one result per accuracy curve, with evaluations 100 samples and ``seconds`` apart."""
    return [_make_run(seed, curve, samples=100, seconds=seconds, unit="virtual s") for seed, curve in enumerate(curves)]


def runs_with_times(*times: float, unit: str = "s") -> list[lu.Result]:
    """Return one result per time. Its accuracy rises linearly and reaches 50% at that time, after 500 samples."""
    scores = [0.0, 0.25, 0.5, 0.75, 1.0]
    return [_make_run(seed, scores, samples=250, seconds=time / 2, unit=unit) for seed, time in enumerate(times)]


def race_with_times(**times: tuple[list[float], list[float]]) -> lu.Sweep:
    """Return a race from each method's times to 50% accuracy, without and with a straggler."""
    equal = lu.Comparison("equal", {}, target=0.5)
    slowed = lu.Comparison("slowed", {}, target=0.5)
    for name, (equal_times, slowed_times) in times.items():
        equal.results[name] = runs_with_times(*equal_times)
        slowed.results[name] = runs_with_times(*slowed_times)
    return lu.Sweep("race", {"equal": equal, "slowed": slowed})
