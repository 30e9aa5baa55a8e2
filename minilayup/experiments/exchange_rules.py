"""Which exchange rule should LayUp use by default?  Every rule under the conditions in which they differ, on the CNN.

On the virtual clock, so that anyone gets the same numbers.  The learning rate of each rule and condition is the best on
a grid by one seed that the comparison does not use.  The judge is the time to a target accuracy of the mean model.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path

from ..errors import positive_int
from ..methods import LayUp, Method, SyncSGD
from ..runtime.engines.in_process import Virtual
from ..runtime.results.result import json_text, machine
from ..tasks import fashion_mnist
from ..transport import Link
from .comparison import Comparison
from .sweep import Sweep, sweep

GRID = (0.05, 0.1, 0.2)
TUNING_SEED = 100
BATCH = 32
EVALUATIONS = 12  # of each run


@dataclass(frozen=True)
class Condition:
    """How unlike the workers are."""

    name: str
    skew: float
    slowest: float
    target: float
    latency: float = 1.0  # virtual seconds; a batch takes 3


CONDITIONS = (
    Condition("iid, equal", 0.0, 1.0, 0.75),
    Condition("iid, one 10x slower", 0.0, 10.0, 0.75),
    Condition("Dirichlet, equal", 0.75, 1.0, 0.70),
    Condition("Dirichlet, one 10x slower", 0.75, 10.0, 0.70),
    Condition("label-sorted, equal", 1.0, 1.0, 0.55),
    Condition("label-sorted, one 10x slower", 1.0, 10.0, 0.55),
)


def rules(workers: int) -> dict[str, Method]:
    """Who is compared: LayUp's exchange rules, its probabilities, and the two controls."""
    return {
        "average, p 0.25": LayUp(workers, exchange="average", probability=0.25),
        "average, p 0.5": LayUp(workers, exchange="average", probability=0.5),
        "average, p 1": LayUp(workers, exchange="average", probability=1.0),
        "push-sum, p 1": LayUp(workers, exchange="push-sum", probability=1.0),
        "push-sum by rate, p 1": LayUp(workers, exchange="push-sum", peer="by-rate", probability=1.0),
        "relaxed, p 1": LayUp(workers, exchange="relaxed", probability=1.0),
        "increment, p 1": LayUp(workers, exchange="increment", probability=1.0),
        "cumulative, p 1": LayUp(workers, exchange="cumulative", probability=1.0),
        "no exchange": LayUp(workers, probability=0.0),
        "sync SGD": SyncSGD(workers),
    }


def compare_exchanges(
    workers: int = 4,
    samples: int = 20_000,
    seeds: int = 2,
    cache: str | Path | None = None,
    finished: Callable[[Comparison], None] = lambda comparison: None,
) -> Sweep:
    """Run every rule under every condition; see `minilayup.sweep` for ``cache`` and ``finished``."""
    positive_int("seeds", seeds), positive_int("workers", workers, at_least=2)
    positive_int("samples", samples, at_least=EVALUATIONS)
    task = fashion_mnist(model="cnn")
    conditions = {
        condition.name: {
            "task": task.skewed(condition.skew),
            "target": condition.target,
            "slow": {workers - 1: condition.slowest} if condition.slowest > 1 else {},
            "link": Link(latency=condition.latency),
        }
        for condition in CONDITIONS
    }
    found = Sweep("LayUp's exchange rules on the CNN")
    found.arguments = {"workers": workers, "samples": samples, "seeds": seeds, "grid": GRID}
    found.notes = [f"{workers} workers, {samples:,} samples, latency 1; a batch takes 3 virtual s."]
    return sweep(task, rules(workers), conditions, into=found, finished=finished, samples=samples, seeds=seeds,
                 rates=GRID, tuning_seeds=[TUNING_SEED], batch_size=BATCH, engine=Virtual(), trace=False,
                 evaluate_every=samples // EVALUATIONS, cache=cache)  # fmt: skip


def stored(found: Sweep) -> str:
    """What ``data/results/exchanges.json`` keeps of it."""
    settings = {**found.arguments, "machine": machine()}
    conditions = [asdict(condition) for condition in CONDITIONS]
    return json_text({"settings": settings, "conditions": conditions, "rules": found.summary()})
