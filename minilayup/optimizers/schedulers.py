"""Learning rate schedulers of ``torch.optim`` for threads that are at different steps.

A scheduler can only advance, and it writes into its optimizer. Here it drives an optimizer without parameters, and each
step's hyperparameters become a separate `Rule`.
"""

import copy
import inspect
import io
import pickle
import threading
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field, fields, replace
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import OneCycleLR, ReduceLROnPlateau

from ..errors import ArgumentError, check_type, number
from ..host.code_pickler import FunctionPickler
from ..rules import Rule
from ..weights.memory import Memory
from ..weights.replica import Layer
from .blueprint import Blueprint, Options, get_arguments, get_options
from .describe import fingerprint
from .torch_rule import TorchRule

HISTORY = 256  # Steps that are cached. An older step is recomputed from step 0.
LENGTH_ARGUMENTS = ("steps", "total_steps", "total_iters", "T_max", "num_training_steps")
EXAMPLE = "a function that creates one, such as lambda optimizer, steps: CosineAnnealingLR(optimizer, steps)"

Settings = list[list[Options]]  # The hyperparameters of one step, by optimizer and parameter group.


class SchedulerTimeline:
    """The hyperparameters that schedulers set at each step. Any thread may ask for any step.

    Args:
        schedulers: One scheduler per optimizer, at step 0. Only copies of them are advanced.
        total_steps: Planned length of the run, if known. Workers may exceed it to finish a round. If a scheduler has
            no valid rate there, its last one applies.
    """

    def __init__(self, schedulers: list[Any], total_steps: int | None) -> None:
        self._initial = schedulers
        self._total_steps = total_steps
        self._lock = threading.Lock()
        self._history: dict[int, Settings] = {}
        self._rewind()

    def __reduce__(self) -> tuple[Any, ...]:
        file = io.BytesIO()
        FunctionPickler(file).dump(self._initial)  # LambdaLR holds lambdas.
        return _load_timeline, (file.getvalue(), self._total_steps)

    def get(self, step: int) -> Settings:
        """Return the hyperparameters after ``step`` calls of ``scheduler.step()``."""
        with self._lock:
            if step in self._history:
                return self._history[step]
            if step <= self._step:
                self._rewind()
            while self._step < step and not self._has_ended:
                self._advance()
            return self._latest

    def copy(self) -> SchedulerTimeline:
        """Return an equal timeline that has not computed any step yet."""
        return SchedulerTimeline(self._initial, self._total_steps)

    def has_same_steps(self, other: SchedulerTimeline) -> bool:
        """Return whether another timeline sets the same rates and momenta, within the run or its first steps."""

        def list_values(settings: Settings) -> list[Any]:
            return [group.get(name) for groups in settings for group in groups for name in ("lr", "momentum", "betas")]

        with suppress(ValueError):  # If the run's length is unknown, the schedule may end first.
            for step in range(self._total_steps or HISTORY):
                if list_values(self.get(step)) != list_values(other.get(step)):
                    return False
        return True

    def _rewind(self) -> None:
        self._schedulers = copy.deepcopy(self._initial)
        for scheduler in self._schedulers:
            _mark_as_stepped(scheduler.optimizer)
        self._step = 0
        self._has_ended = False
        self._record()

    def _advance(self) -> None:
        self._step += 1
        try:
            for scheduler in self._schedulers:
                scheduler.step()
            self._record()
        except ValueError, IndexError, ZeroDivisionError:
            if self._total_steps is None or self._step < self._total_steps:
                raise
            self._step -= 1
            self._has_ended = True

    def _record(self) -> None:
        name = f"At step {self._step}, the scheduler's lr"
        self._latest = [
            [
                {**get_options(group), "lr": number(name, group["lr"], low=0)}
                for group in scheduler.optimizer.param_groups
            ]
            for scheduler in self._schedulers
        ]
        _remember(self._history, self._step, self._latest)


def _load_timeline(schedulers: bytes, total_steps: int | None) -> SchedulerTimeline:
    return SchedulerTimeline(pickle.loads(schedulers), total_steps)


def _remember(cache: dict[int, Any], step: int, value: Any) -> None:
    """Add to a cache, and drop its older half when it is full. Threads may do so concurrently."""
    cache[step] = value
    if len(cache) > 2 * HISTORY:
        for old in list(cache)[:HISTORY]:
            cache.pop(old, None)


def _mark_as_stepped(optimizer: Optimizer) -> None:
    """Prevent a scheduler's warning that ``optimizer.step()`` was not called before ``scheduler.step()``."""
    step = partial(type(optimizer).step, optimizer)
    vars(step)["_wrapped_by_lr_sched"] = True
    vars(optimizer).update(step=step, _opt_called=True)


@dataclass(frozen=True)
class Scheduled(Rule):
    """An optimizer with a scheduler. `at` returns the optimizer of one step.

    Attributes:
        lr: Base learning rate. Changing it scales all rates of the scheduler.
        rule: The optimizer that the scheduler was created for.
        timeline: The hyperparameters of each step.
        samples_per_step: Samples that all workers together train on in one step.
        description: Name and fingerprint of the scheduler.
    """

    rule: Rule
    timeline: SchedulerTimeline
    samples_per_step: int
    description: str
    _rules: dict[int, Rule] = field(default_factory=dict, init=False, compare=False)

    def __repr__(self) -> str:
        return f"{self.rule.with_lr(self.lr)!r} with {self.description}"

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_rules": {}}

    def at(self, samples: int) -> Rule:
        step = samples // self.samples_per_step
        rule = self._rules.get(step)
        if rule is None:
            rule = _configure(self.rule, self.timeline.get(step))
            if self.lr != self.rule.lr:
                rule = rule.with_lr(rule.lr * self.lr / number("The optimizer's lr", self.rule.lr, 0, open_low=True))
            _remember(self._rules, step, rule)
        return rule

    def has_rate(self, lr: float) -> bool:
        """Return whether ``lr`` is the initial or the maximum rate of a parameter group."""
        groups = [group for groups in self.timeline.get(0) for group in groups]
        return any(lr in (group.get("initial_lr", lr), group.get("max_lr")) for group in groups)

    def begin(self, layer: Layer, memory: Memory) -> Any:
        return self.at(0).begin(layer, memory)  # OneCycleLR turns momentum on, which needs state.

    def apply(self, tensors: list[Tensor], grads: list[Tensor], state: list[Any], lr: float) -> None:
        raise ArgumentError("With scheduler=, an update depends on the step. Call rule.at(batch.samples).step(...).")

    def for_sparse(self, names: Collection[str]) -> Rule:
        return replace(self, rule=self.rule.for_sparse(names))

    def for_auxiliary(self, module: nn.Module) -> Rule:
        return replace(self, rule=self.rule.for_auxiliary(module))


def _get_fields(rule: Rule) -> Options:
    return {item.name: getattr(rule, item.name) for item in fields(rule) if item.init}


def _configure(rule: Rule, settings: Settings) -> Rule:
    """Return a rule with the hyperparameters of one step."""
    if isinstance(rule, TorchRule):
        return TorchRule.of([replace(old, groups=groups) for old, groups in zip(rule.blueprints, settings)])
    [[options]] = settings
    return replace(rule, **{name: options[name] for name in _get_fields(rule)})


def add_scheduler(rule: Rule, factory: Any, samples_per_step: int, total_steps: int | None) -> Scheduled:
    """Call the function that was passed as ``scheduler=`` once for each optimizer of a rule, and check the result."""
    if isinstance(rule, Scheduled):
        raise ArgumentError(f"{rule} already has a scheduler. Combine schedulers with ChainedScheduler.")
    if isinstance(rule, TorchRule):
        blueprints = rule.get_blueprints(rule.lr)
    else:
        options = _get_fields(rule)
        blueprints = [Blueprint(Optimizer, {"defaults": options}, [options], {})]

    schedulers = [create_scheduler(factory, _create_empty(blueprint), total_steps) for blueprint in blueprints]
    timeline = SchedulerTimeline(schedulers, total_steps)

    # Computing the first steps now reports most invalid rates before training.
    first_steps = map(timeline.get, range(min(total_steps or 1, HISTORY)))
    rates = [f"{group['lr']:.6g}" for settings in first_steps for groups in settings for group in groups]
    description = f"{type(schedulers[0]).__name__} #{fingerprint([schedulers, samples_per_step, rates])}"
    return Scheduled(rule.lr, rule, timeline, samples_per_step, description)


def _create_empty(blueprint: Blueprint) -> Optimizer:
    """Create an optimizer with all of its groups but no parameters."""
    optimizer = blueprint.instantiate()
    optimizer.param_groups = [{**group, "params": []} for group in blueprint.groups]
    _mark_as_stepped(optimizer)
    return optimizer


def create_scheduler(factory: Any, optimizer: Optimizer, total_steps: int | None) -> Any:
    """Call the function that was passed as ``scheduler=``, and check that it returns a step-based scheduler."""
    scheduler = _call_factory(factory, optimizer, total_steps)
    _reject_plateau(scheduler)
    if getattr(scheduler, "optimizer", None) is not optimizer or not hasattr(scheduler, "step"):
        raise ArgumentError(
            f"scheduler= returned {scheduler!r}, which is not a scheduler of the optimizer that it was given. "
            f"Pass {EXAMPLE}."
        )
    if required := _get_required(scheduler.step):
        raise ArgumentError(
            f"{type(scheduler).__name__}.step() needs the argument {required[0].name!r}. Pass a step-based scheduler."
        )
    if isinstance(scheduler, OneCycleLR) and total_steps is not None and scheduler.total_steps + 1 < total_steps:
        raise ArgumentError(
            f"OneCycleLR ends after {scheduler.total_steps} steps, but the run has {total_steps}. "
            "Pass scheduler=lambda optimizer, steps: OneCycleLR(optimizer, max_lr, total_steps=steps)."
        )
    return scheduler


def takes_steps(factory: Any) -> bool:
    """Return whether ``scheduler=`` asks for the run's number of steps, so that its schedule fits any unit.

    An argument with a default does not receive that number, and one with a name such as ``epochs`` asks for another.
    """
    argument = _find_length_argument(factory)
    return argument is not None and "epoch" not in argument.name


def _find_length_argument(factory: Any) -> inspect.Parameter | None:
    """Check the signature of ``scheduler=``, and return its required second argument, if it has one."""
    _reject_plateau(factory)
    check_type("scheduler", factory, Callable, EXAMPLE)
    if next(iter(get_arguments(factory)), None) in (None, "samples", "step"):
        raise ArgumentError(
            f"scheduler= must take the optimizer and return a scheduler. Pass {EXAMPLE}, or pass a function of the "
            "sample count as schedule=."
        )
    extra = _get_required(factory)[1:]
    if not extra:
        return None

    # The second argument of a class or a warm-up helper is often something else, such as gamma.
    name = extra[0].name
    is_class = isinstance(getattr(factory, "func", factory), type)
    if len(extra) > 1 or "warmup" in name or (is_class and name not in LENGTH_ARGUMENTS):
        raise ArgumentError(f"scheduler= needs a value for {name!r} to create a scheduler. Pass {EXAMPLE}.")
    return extra[0]


def _call_factory(factory: Any, optimizer: Optimizer, total_steps: int | None) -> Any:
    """Call ``factory(optimizer)``, with the length of the run if it requires a second argument."""
    argument = _find_length_argument(factory)
    if argument is None:
        return factory(optimizer)
    if total_steps is None:
        raise ArgumentError(
            f"scheduler= takes the number of steps as {argument.name!r}, but the length of this run is not known. "
            "Pass a function of the optimizer alone, epochs= or samples= to train(), or total_steps= to a custom loop."
        )
    if argument.kind is inspect.Parameter.KEYWORD_ONLY:
        return factory(optimizer, **{argument.name: total_steps})
    return factory(optimizer, total_steps)


def _get_required(function: Callable[..., Any]) -> list[inspect.Parameter]:
    arguments = get_arguments(function).values()
    return [
        arg for arg in arguments if arg.default is arg.empty and arg.kind not in (arg.VAR_POSITIONAL, arg.VAR_KEYWORD)
    ]


def _reject_plateau(scheduler: Any) -> None:
    if isinstance(scheduler, ReduceLROnPlateau):
        raise ArgumentError(
            "ReduceLROnPlateau depends on a validation metric, but each worker derives its learning rate from the step "
            "alone. Pass a step-based scheduler, or stop on a plateau with on_evaluation=."
        )
