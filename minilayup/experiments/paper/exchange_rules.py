"""A comparison of LayUp's exchange rules on non-IID data, at three latencies, with and without a straggler.

It follows the protocol of `minilayup.experiments.paper`, and ranks the rules by the time until the averaged model
reaches a target accuracy. There is no IID condition, because there even no exchange at all does about as well.
"""

import functools
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path

from ...display.json_output import format_json, machine_info, round_floats
from ...errors import positive_int
from ...methods import LayUp, Method, SyncSGD
from ...runtime.comm.links import Link
from ...tasks import fashion_mnist
from ...trainer.results.result import Result
from ..compare import record_outcome
from ..comparison import Comparison
from ..options import expect_skipped_sends
from ..sweep import Sweep
from . import protocol

CONFIGURATIONS = 6  # Only the learning rate and momentum are searched, because a rule includes its probability.
MIN_SAMPLES = 12
EVALUATIONS = 20  # In a run that misses the target.


@dataclass(frozen=True)
class RuleCondition:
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


CONDITIONS = tuple(
    RuleCondition(f"latency {latency:g}, {speed}", skew=0.75, slowest=slowest, target=0.70, latency=latency)
    for speed, slowest in (("equal", 1.0), ("one 10x slower", 10.0))
    for latency in (0.0, 1.0, 10.0)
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


@expect_skipped_sends()
def compare_exchanges(
    workers: int = 4,
    samples: int = 12_800,
    seeds: int = 10,
    cache: str | Path | None = None,
    finished: Callable[[Comparison], None] = lambda comparison: None,
    model: str = "small-mlp",
) -> Sweep:
    """Train LayUp with every exchange rule under every condition in `CONDITIONS`.

    Args:
        workers: Number of workers, at least 2.
        samples: Training samples after which a run has missed the target.
        seeds: Runs per rule and condition.
        cache: Folder for finished runs, as in `minilayup.compare`.
        finished: Callback that receives each condition's completed comparison.
        model: Name of a Fashion-MNIST model.
    """
    positive_int("workers", workers, at_least=2)
    positive_int("samples", samples, at_least=MIN_SAMPLES)
    settings = protocol.Protocol(samples=samples, evaluations=EVALUATIONS, seeds=seeds, configurations=CONFIGURATIONS)
    study = protocol.Study(settings, cache)
    task = fashion_mnist(model=model)
    get_skewed = functools.cache(task.skewed)  # The cache of runs hashes each task object once.

    conditions: list[protocol.Condition] = []
    for condition in CONDITIONS:
        options = {
            "target": condition.target,
            "slow": {workers - 1: condition.slowest} if condition.slowest > 1 else {},
            "link": Link(latency=condition.latency, all_reduce="tree") if condition.latency else None,
        }
        base = conditions[0] if conditions else None
        conditions.append(protocol.Condition(condition.name, get_skewed(condition.skew), options, base))
    contestants = [protocol.Contestant(name, method, fixed=("probability",)) for name, method in rules(workers).items()]
    study.measure("Exchange rules", [(condition, each) for condition in conditions for each in contestants])

    result = Sweep(f"LayUp's exchange rules on {task.name}")
    result.arguments = {"workers": workers, "samples": samples, "seeds": seeds, "model": model}
    result.notes = [
        f"{workers} workers and non-IID data. Each rule tried {CONFIGURATIONS} configurations of learning rate and "
        "momentum per condition. Latencies are in virtual seconds, and a batch takes 3."
    ]
    for each_condition in conditions:
        title = f"{task.name}: {each_condition.name}"
        results: dict[str, list[Result]] = {each.name: [] for each in contestants}
        comparison = Comparison(title, results, each_condition.options["target"], hold=protocol.HOLD)
        for contestant in contestants:
            measurement = study[each_condition, contestant]
            comparison.tuned[contestant.name] = measurement.configuration
            for seed, outcome in zip(settings.measured_seeds, measurement.outcomes):
                record_outcome(comparison, contestant.name, outcome, seed=seed, seed_order=settings.measured_seeds)
        result.comparisons[each_condition.name] = comparison
        finished(comparison)
    return result


def serialize_sweep(result: Sweep) -> str:
    """Serialize the result of `compare_exchanges` in the format of ``data/results/exchanges.json``."""
    settings = {**result.arguments, "machine": machine_info()}
    conditions = [asdict(condition) for condition in CONDITIONS]
    summary = result.summary()
    for condition, comparison in result.comparisons.items():
        for name, best in comparison.tuned.items():
            summary[name][condition]["configuration"] = str(best)
    return format_json({"settings": settings, "conditions": conditions, "rules": round_floats(summary)})
