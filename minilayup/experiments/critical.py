"""Search for the critical learning rate: the largest rate at which a method still reaches a target score.

Staleness reduces stability, so this rate summarizes how well a method tolerates stale gradients.
"""

import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from ..errors import ArgumentError, check_type, number, positive_int
from ..rules import SGD, Rule, Schedule
from ..runtime.method import Method
from ..runtime.run import Diverged
from ..task import Task
from ..trainer.checks.preflight import check_seeds
from ..trainer.engines.in_process import Virtual
from ..trainer.from_core import resolve_method
from ..trainer.results.score import is_target_met
from .comparison import format_count
from .trials import Trial, expect_divergence, run_groups

__all__ = ["Critical", "critical_rate"]


@dataclass(frozen=True)
class Critical:
    """The result of `critical_rate`: the largest learning rate that reaches the target score, for each seed.

    Attributes:
        method: Name of the method.
        task: Name of the task.
        metric: "accuracy" or "loss".
        target: Minimum test accuracy or maximum test loss at the end of a successful run.
        samples: Training samples per run.
        seeds: The seeds, in the order of ``brackets``.
        brackets: For each seed, the largest rate that reached the target and the next rate tried, which missed it.
        runs: Total number of training runs in the search.
    """

    method: str
    task: str
    metric: str
    target: float
    samples: int
    seeds: tuple[int, ...]
    brackets: tuple[tuple[float, float], ...]
    runs: int

    @property
    def rates(self) -> tuple[float, ...]:
        """The largest learning rate that reached the target score, for each seed."""
        return tuple(reached for reached, _ in self.brackets)

    @property
    def mean(self) -> float:
        """The mean critical learning rate over seeds."""
        return statistics.fmean(self.rates)

    @property
    def spread(self) -> float:
        """The standard deviation of the critical learning rate over seeds, or 0 for a single seed."""
        return statistics.stdev(self.rates) if len(self.rates) > 1 else 0.0

    @property
    def resolution(self) -> float:
        """The relative precision of the bisection: the final learning rate interval's width over its lower end."""
        reached, failed = self.brackets[0]
        return failed / reached - 1

    def __str__(self) -> str:
        sign = ">=" if self.metric == "accuracy" else "<="
        seeds = format_count(len(self.seeds), "seed")
        return (
            f"{self.method} on {self.task}: critical learning rate {self.mean:.3g} ± {self.spread:.2g} "
            f"({seeds}, resolution {self.resolution:.1%}) "
            f"for a test {self.metric} {sign} {self.target:g} after {self.samples:,} samples"
        )

    def to_dict(self) -> dict[str, Any]:
        """Return the search result and its summary statistics as a JSON-serializable dictionary."""
        return {**asdict(self), "rates": self.rates, "mean": self.mean, "spread": self.spread}


def critical_rate(
    task: Task,
    method: Method,
    *,
    target: float,
    samples: int,
    low: float,
    high: float,
    seeds: int | Sequence[int] = (0, 1, 2),
    steps: int = 7,
    batch_size: int = 64,
    rule: Callable[[float], Rule] = SGD,
    schedule: Schedule | None = None,
    engine: Virtual | None = None,
    slow: Mapping[Any, float] | None = None,
    cache: str | Path | None = None,
) -> Critical:
    """Find the largest learning rate at which a method reaches a target score, by bisection on a log scale.

    Only the final score counts, and a diverged run misses the target. The search assumes one stability threshold
    between ``low`` and ``high``: runs succeed below it and fail above it. Each seed is searched independently on the
    same grid of ``2**steps`` rates. Runs use the virtual clock, so the result is reproducible bit for bit.

    Equally fast workers start in phase, and their staleness is below the theoretical value until jitter desynchronizes
    them. That takes about 5 batches per worker with ``Virtual(jitter=0.3)`` and about 20 with the default of 0.1.

    Args:
        task: The model, data and loss.
        method: The training method.
        target: Test accuracy in (0, 1], or a test loss if the task has no accuracy.
        samples: Training samples per run.
        low: A learning rate that reaches the target. It is tried only if every larger rate in the search fails.
        high: A learning rate that is too large. It is tried only if every smaller rate in the search succeeds.
        seeds: Number of seeds, counted from 0, or a list of seeds.
        steps: Number of bisection steps. The result is accurate to a factor of ``(high / low) ** (1 / 2**steps)``.
        batch_size: Samples per batch on each worker.
        rule: Function from learning rate to optimizer, such as ``lambda lr: rules.SGD(lr, momentum=0.9)``.
        schedule: Learning rate schedule, as in `minilayup.train`.
        engine: Settings of the virtual clock. Defaults to ``Virtual()``.
        slow: Stragglers, as ``{worker or thread group: slowdown factor}``.
        cache: Folder for finished runs. With a cache, an interrupted search resumes and seeds run in parallel.

    Raises:
        ArgumentError: If an argument is invalid, ``low`` misses the target or ``high`` reaches it.
    """
    check_type("task", task, Task, "a task, such as minilayup.tasks.fashion_mnist()")
    method = resolve_method(method, task)
    target = number("target", target, 0, 1, open_low=True) if task.accuracy else number("target", target)
    low = number("low", low, 0, open_low=True)
    high = number("high", high, low, open_low=True)
    positive_int("samples", samples)
    intervals = 2 ** positive_int("steps", steps)
    run_seeds = check_seeds(seeds)
    check_type("rule", rule, Callable, "a function of the learning rate, such as rules.SGD")
    check_type(f"rule({low:g})", rule(low), Rule, "a function that returns an optimizer, such as rules.SGD")
    clock = Virtual() if engine is None else engine
    check_type("engine", clock, Virtual, "a virtual clock, such as minilayup.Virtual(jitter=0.3)")

    options = {
        "samples": samples,
        "batch_size": batch_size,
        "schedule": schedule,
        "engine": clock,
        "slow": slow,
        "trace": False,
        "evaluate_every": samples + batch_size * method.threads,  # Beyond the budget: no intermediate evaluations.
    }
    rates = [low * (high / low) ** (index / intervals) for index in range(intervals)] + [high]
    runs = 0

    def find_successes(indices: Mapping[int, int]) -> dict[int, int]:
        """Train each seed at learning rate ``rates[indices[seed]]``, and return the entries that reach the target."""
        nonlocal runs
        runs += len(indices)
        groups = {
            (seed, index): [Trial(task, method, {**options, "rule": rule(rates[index]), "seed": seed})]
            for seed, index in indices.items()
        }
        with expect_divergence():
            outcomes = run_groups(groups, cache)
        return dict(
            key
            for key, (run,) in outcomes.items()
            if not isinstance(run, Diverged) and is_target_met(run.score, target, bool(task.accuracy))
        )

    # All seeds bisect in lockstep, so that their runs can execute in parallel. Each step halves every interval.
    lower = dict.fromkeys(run_seeds, 0)
    for step in reversed(range(steps)):
        lower |= find_successes({seed: index + 2**step for seed, index in lower.items()})

    # A bound that never moved has not been tested.
    untested = {seed: 0 for seed in run_seeds if lower[seed] == 0}
    if misses := untested.keys() - find_successes(untested):
        raise ArgumentError(
            f"low={low:g} does not reach the target {target:g} with seed {min(misses)}, nor does any higher learning "
            "rate tried. Decrease low= if training is unstable. If it is too slow, increase samples= or relax target=."
        )
    if hits := find_successes({seed: intervals for seed in run_seeds if lower[seed] + 1 == intervals}):
        raise ArgumentError(f"high={high:g} still reaches the target {target:g} with seed {min(hits)}. Increase high=.")

    return Critical(
        method=str(method),
        task=task.name,
        metric=task.score_name,
        target=target,
        samples=samples,
        seeds=run_seeds,
        brackets=tuple((rates[index], rates[index + 1]) for index in lower.values()),
        runs=runs,
    )
