"""Hyperparameter search with an equal budget: learning rate, momentum and each method's own main parameters.

The search is a local search on a grid. It trains the untried neighbors of the best configuration so far, and continues
in any direction that helps, until it has tried its budget of configurations. Unlike a full grid, this costs the same
for every method, whatever its number of parameters.
"""

import math
import operator
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Any

from .. import methods, rules
from ..errors import ArgumentError, Diverged
from ..runtime.method import Method
from ..task import Task
from ..trainer.results.result import Result
from .significance import log_time
from .trials import Outcome, Trial, expect_divergence, run_groups

DEFAULT_RULE = rules.SGD(lr=0.1)
TIME_LIMIT = 1.5  # A run is cut off after this many times the duration of the best configuration's slowest run.

Position = tuple[int, ...]  # One index per axis.


@dataclass(frozen=True)
class Axis:
    """The values of one hyperparameter.

    Attributes:
        name: Name of the hyperparameter.
        values: Its values, in order.
        start: The value at which the search starts.
        limits: End values beyond which the parameter is undefined. An optimum there needs no wider grid.
    """

    name: str
    values: tuple[Any, ...]
    start: Any
    limits: tuple[Any, ...] = ()

    def is_edge(self, index: int) -> bool:
        """Return whether a better value could lie beyond the grid."""
        return index in (0, len(self.values) - 1) and self.values[index] not in self.limits


RATE_FACTORS = Axis("lr", tuple(2.0**k for k in range(-5, 7)), start=1.0)
MOMENTUM = Axis("momentum", (0.0, 0.5, 0.8, 0.9, 0.95), start=0.0, limits=(0.0,))
STEPS = Axis("steps", (1, 2, 4, 8, 16, 32, 64), start=2, limits=(1,))
# With one step per round, SlowMo and DiLoCo are synchronous SGD with an optimizer that no other method may try.
LOCAL_STEPS = Axis("steps", STEPS.values[1:], start=2, limits=(2,))
PROBABILITY = Axis("probability", (0.0625, 0.125, 0.25, 0.5, 1.0), start=0.5, limits=(1.0,))
OUTER_MOMENTA = (0.0, 0.3, 0.5, 0.7, 0.8, 0.9, 0.95)

# The main parameters of each method, by exact class. Other methods spend their budget on the optimizer.
PARAMETERS: dict[type[Method], tuple[Axis, ...]] = {
    methods.LayUp: (PROBABILITY,),
    methods.GoSGD: (PROBABILITY,),
    methods.PDASGD: (Axis("slack", (0, 1, 2, 4), start=0, limits=(0,)),),
    methods.SGP: (Axis("late", (0, 1, 2, 4, 8, 16), start=0, limits=(0,)),),
    methods.LocalSGD: (STEPS,),
    methods.LAPSGD: (STEPS,),
    methods.LPPSGD: (STEPS,),
    methods.SlowMo: (LOCAL_STEPS, Axis("beta", OUTER_MOMENTA, start=0.7, limits=(0.0,))),
    methods.DiLoCo: (LOCAL_STEPS, Axis("outer_momentum", OUTER_MOMENTA, start=0.8, limits=(0.0,))),
    methods.StreamingDiLoCo: (Axis("outer_momentum", OUTER_MOMENTA, start=0.8, limits=(0.0,)),),
    methods.CO2: (STEPS, Axis("alpha", (0.125, 0.25, 0.5, 1.0, 2.0), start=0.5)),
}


@dataclass(frozen=True)
class Configuration:
    """A method and an optimizer with all their hyperparameters.

    Attributes:
        method: The method.
        rule: The optimizer.
        values: The searched hyperparameters by name, and main parameters that were left as they are.
        edges: Names of those that lie on the edge of their grid.
    """

    method: Method
    rule: rules.Rule
    values: dict[str, Any]
    edges: tuple[str, ...]

    def __str__(self) -> str:
        return describe_values(self.values, self.edges)


def describe_values(values: Mapping[str, float], edges: Sequence[str]) -> str:
    """Format hyperparameters, marking those that lie on the edge of their grid."""
    return ", ".join(f"{name} {value:g}{' (edge)' * (name in edges)}" for name, value in values.items())


class Search:
    """The hyperparameter search of one method under one condition. `run_searches` carries it out.

    With a ``target`` among the options, the search minimizes the time to that score. Otherwise it maximizes the mean
    test score over all evaluations.

    Args:
        task: The model, data and loss.
        method: The method. Its main parameters (see `PARAMETERS`) are replaced.
        options: Arguments of `minilayup.train`. ``rule`` sets the optimizer and the center of the learning rate grid.
        budget: Number of configurations to try.
        seeds: Seeds on which each configuration is trained.
        fixed: Names of main parameters to leave as they are.
        start: A finished search of the same method, whose optimum is tried first.

    Attributes:
        costs: For each grid position tried, its number of runs that missed the target, and its mean cost.
    """

    def __init__(
        self,
        task: Task,
        method: Method,
        options: Mapping[str, Any],
        budget: int,
        seeds: Sequence[int],
        fixed: Sequence[str] = (),
        start: Search | None = None,
    ) -> None:
        rule = options.get("rule") or DEFAULT_RULE
        if type(rule) not in (rules.SGD, rules.AdamW) or options.get("optimizer") is not None:
            raise ArgumentError(
                "Momentum can be tuned only for rule=lu.rules.SGD(...) or lu.rules.AdamW(...). "
                "For another optimizer, tune the learning rate with rates=."
            )
        self.task = task
        self.method = method
        self.options = options
        self.budget = budget
        self.seeds = seeds
        self.costs: dict[Position, tuple[int, float]] = {}
        self._rule: Any = rule
        if getattr(method, "probability", None) == 0:  # The no-exchange control must stay one.
            fixed = ("probability",)
        own_axes = [axis for axis in PARAMETERS.get(type(method), ()) if axis.name not in fixed]
        self._fixed = {name: getattr(method, name) for name in fixed if hasattr(method, name)}
        self._axes = (RATE_FACTORS, MOMENTUM, *own_axes)
        self._time_limit = math.inf
        self._direction: Position | None = None  # The last move that improved on the best position.

        rate, _, *own = plain = tuple(axis.values.index(axis.start) for axis in self._axes)
        # Momentum helps some methods and destabilizes others, so every search tries one start with and one without it.
        with_momentum = (rate + 2 * isinstance(rule, rules.SGD), MOMENTUM.values.index(0.8), *own)
        self._starts = [with_momentum, plain] if start is None else [start._best_position]

    @property
    def replaced(self) -> list[str]:
        """The names of the searched parameters that the method was given with a value other than their default."""
        searched = [axis.name for axis in self._axes[2:]]
        return [name for name in searched if getattr(self.method, name) != getattr(type(self.method), name)]

    @property
    def best(self) -> Configuration:
        """The best configuration so far."""
        return self._configure(self._best_position)

    @property
    def best_cost(self) -> tuple[int, float]:
        """The entry of ``costs`` for the best configuration. With a target, the cost is the mean log time."""
        return self.costs[self._best_position]

    @property
    def has_finite_scores(self) -> bool:
        """Whether `best` was chosen for its scores. Otherwise, it is only the first configuration that was tried."""
        return self.best_cost < (len(self.seeds), math.inf)

    def extend(self, budget: int, others: Iterable[Search]) -> None:
        """Raise the budget. The optima that other searches have found for the same method are tried first."""
        self.budget = budget
        self._starts = [other._best_position for other in others if other.method == self.method]

    def restart(self, count: int, seeds: Sequence[int]) -> Search:
        """Forget the costs, and try only the best ``count`` configurations again, on other seeds. Return self."""
        self._starts = self._ranking[:count]
        self.budget, self.seeds, self.costs, self._time_limit = count, seeds, {}, math.inf
        return self

    def make_trial(self, configuration: Configuration, **overrides: Any) -> Trial:
        """Create a run of a configuration under the condition of this search."""
        options = {**self.options, "rule": configuration.rule, **overrides}
        return Trial(self.task, configuration.method, options)

    def propose(self) -> tuple[Position, list[Trial]] | None:
        """Return the next position to try and its runs, or None once the budget or the grid is used up."""
        position = next((position for position in self._candidates() if position not in self.costs), None)
        if position is None or len(self.costs) >= self.budget:
            return None
        is_limited = math.isfinite(self._time_limit) and self.options.get("seconds") is None
        limit = {"seconds": self._time_limit} if is_limited else {}
        options = {"trace": False, "score_worker0": False, **limit}
        configuration = self._configure(position)
        return position, [self.make_trial(configuration, seed=seed, **options) for seed in self.seeds]

    def record(self, position: Position, outcomes: Sequence[Outcome]) -> None:
        """Record the outcomes of the runs that `propose` returned.

        Raises:
            ArgumentError: If the untrained model meets the target with every seed.
        """
        target = self.options.get("target")
        hold = self.options.get("hold", 1)
        if target is not None and all(
            isinstance(run, Result) and not run.to_target(target, hold=hold) for run in outcomes
        ):
            raise ArgumentError(
                f"The untrained model already meets target={target}, so there is no time to tune for. "
                "Pass a harder target."
            )
        previous = self._best_position if self.costs else position
        misses, costs = zip(*map(self._measure, outcomes))
        if any(map(_has_non_finite_score, outcomes)):  # It rules out the configuration, as if all runs had diverged.
            misses, costs = (True,) * len(outcomes), (math.inf,)
        self.costs[position] = (sum(misses), fmean(costs))
        self._direction = None
        if self._best_position != position:
            return
        move = tuple(map(operator.sub, position, previous))
        if sum(map(abs, move)) == 1:
            self._direction = move
        if target is not None and not any(misses):
            self._time_limit = TIME_LIMIT * max(run.seconds for run in outcomes if not isinstance(run, Diverged))

    @property
    def _ranking(self) -> list[Position]:
        """The positions tried so far, the best first."""
        return sorted(self.costs, key=self.costs.__getitem__)

    @property
    def _best_position(self) -> Position:
        return self._ranking[0]

    def _measure(self, outcome: Outcome) -> tuple[bool, float]:
        """Return whether a run missed the target, and its cost, for which lower is better."""
        if isinstance(outcome, Diverged):
            return True, math.inf
        target = self.options.get("target")
        if target is None:
            return False, -score_curve(outcome, accuracy=outcome.metric == "accuracy")
        seconds = outcome.to_target(target, hold=self.options.get("hold", 1))
        if math.isfinite(seconds):
            return False, log_time(seconds)
        # Among runs that miss the target, prefer the closest.
        return True, abs((outcome.score - target) / (target or 1))

    def _candidates(self) -> Iterator[Position]:
        """Yield positions in the order in which they should be tried."""
        yield from self._starts
        count = len(self._axes)
        # The budget may end before all neighbors are tried, so each axis gets a turn before any gets a second one.
        axes = sorted(range(count), key=lambda k: (len({position[k] for position in self.costs}), -k))
        moves = [tuple(sign * (k == axis) for k in range(count)) for sign in (1, -1) for axis in axes]
        for position in self._ranking:
            # A run that misses the target has usually been unstable, so lower the learning rate first.
            lower_rate = [(-1,) + (0,) * (count - 1)] if self.costs[position][0] else []
            for move in [*filter(None, [self._direction]), *lower_rate, *moves]:
                neighbor = tuple(map(operator.add, position, move))
                if all(0 <= index < len(axis.values) for index, axis in zip(neighbor, self._axes)):
                    yield neighbor

    def _configure(self, position: Position) -> Configuration:
        own = {axis.name: axis.values[index] for axis, index in zip(self._axes, position)}
        lr = self._rule.lr * own.pop("lr")
        momentum = own.pop("momentum")
        if isinstance(self._rule, rules.SGD):
            lr = float(f"{lr * (1 - momentum):.6g}")  # Keeps the long-run step size, lr / (1 - momentum), on the grid.
            rule: rules.Rule = replace(
                self._rule, lr=lr, momentum=momentum, nesterov=self._rule.nesterov and momentum > 0
            )
        else:
            rule = replace(self._rule, lr=lr, betas=(momentum, self._rule.betas[1]))
        method: Any = self.method
        edges = tuple(axis.name for axis, index in zip(self._axes, position) if axis.is_edge(index))
        return Configuration(
            replace(method, **own) if own else method,
            rule,
            {"lr": lr, "momentum": momentum, **self._fixed, **own},
            edges,
        )


@expect_divergence()
def run_searches(
    searches: Sequence[Search], cache: str | Path | None = None, on_run_end: Callable[[], object] = lambda: None
) -> None:
    """Carry out searches side by side, so that with a cache their runs on the virtual clock use all cores."""
    while proposals := {search: proposal for search in searches if (proposal := search.propose())}:
        groups = {(search, position): trials for search, (position, trials) in proposals.items()}
        for (search, position), outcomes in run_groups(groups, cache, on_run_end).items():
            search.record(position, outcomes)


def score_curve(outcome: Outcome, accuracy: bool) -> float:
    """Return a run's test accuracy, or negative test loss, averaged over all evaluations after the initial one.

    Averaging favors learning rates that converge early and remain stable. A diverged run gets the worst possible score.
    If one of these evaluations is NaN or infinite, the result is NaN, because a cache does not keep the two apart.
    """
    if isinstance(outcome, Diverged):
        return 0.0 if accuracy else -math.inf
    if _has_non_finite_score(outcome):
        return math.nan
    mean = fmean(_list_scores(outcome))
    return mean if accuracy else -mean


def _has_non_finite_score(outcome: Outcome) -> bool:
    return not isinstance(outcome, Diverged) and not all(map(math.isfinite, _list_scores(outcome)))


def _list_scores(run: Result) -> list[float]:
    return [point.score for point in run.points[1:] or run.points]  # A callback can stop a run at once.
