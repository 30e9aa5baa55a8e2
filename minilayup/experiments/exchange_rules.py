"""The experiment behind LayUp's default exchange rule: all rules on a CNN, with stragglers and non-IID data.

Runs use the virtual clock, so the numbers are reproducible. The learning rate is tuned per rule and condition on one
held-out seed. Rules are ranked by the time until the averaged model reaches a target accuracy.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path

from ..errors import positive_int
from ..links import Link
from ..methods import LayUp, Method, SyncSGD
from ..runtime.engines.in_process import Virtual
from ..runtime.results.serialization import format_json, machine_info
from ..tasks import fashion_mnist
from .comparison import Comparison
from .sweep import Sweep, sweep

GRID = (0.05, 0.1, 0.2)
TUNING_SEED = 100
BATCH = 32
EVALUATIONS = 12  # Per run.


@dataclass(frozen=True)
class Condition:
    """One combination of data skew and straggler under which the exchange rules are compared.

    Attributes:
        name: Key of the condition in tables and result files.
        skew: Label skew between the workers' shards, from 0 (IID) to 1 (sorted by label).
        slowest: Slowdown factor of the last worker.
        target: Test accuracy to reach.
        latency: Network latency in virtual seconds. A batch takes 3 virtual seconds.
    """

    name: str
    skew: float
    slowest: float
    target: float
    latency: float = 1.0


CONDITIONS = (
    Condition("iid, equal", skew=0.0, slowest=1.0, target=0.75),
    Condition("iid, one 10x slower", skew=0.0, slowest=10.0, target=0.75),
    Condition("Dirichlet, equal", skew=0.75, slowest=1.0, target=0.70),
    Condition("Dirichlet, one 10x slower", skew=0.75, slowest=10.0, target=0.70),
    Condition("label-sorted, equal", skew=1.0, slowest=1.0, target=0.55),
    Condition("label-sorted, one 10x slower", skew=1.0, slowest=10.0, target=0.55),
)


def rules(workers: int) -> dict[str, Method]:
    """Return the LayUp variants to compare by name, and two controls: no exchange and synchronous SGD."""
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
    """Train LayUp with every exchange rule under every condition in `CONDITIONS`.

    Args:
        workers: Number of workers, at least 2.
        samples: Training samples per run.
        seeds: Runs per rule and condition.
        cache: Folder for finished runs, as in `minilayup.compare`.
        finished: Callback that receives each condition's completed comparison.
    """
    positive_int("seeds", seeds)
    positive_int("workers", workers, at_least=2)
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
    result = Sweep("LayUp's exchange rules on the CNN")
    result.arguments = {"workers": workers, "samples": samples, "seeds": seeds, "grid": GRID}
    result.notes = [f"{workers} workers, {samples:,} samples, network latency 1 virtual s. A batch takes 3 virtual s."]
    return sweep(
        task,
        rules(workers),
        conditions,
        into=result,
        finished=finished,
        samples=samples,
        seeds=seeds,
        rates=GRID,
        tuning_seeds=[TUNING_SEED],
        batch_size=BATCH,
        engine=Virtual(),
        trace=False,
        evaluate_every=samples // EVALUATIONS,
        cache=cache,
    )


def serialize_sweep(result: Sweep) -> str:
    """Serialize the result of `compare_exchanges` in the format of ``data/results/exchanges.json``."""
    settings = {**result.arguments, "machine": machine_info()}
    conditions = [asdict(condition) for condition in CONDITIONS]
    return format_json({"settings": settings, "conditions": conditions, "rules": result.summary()})
