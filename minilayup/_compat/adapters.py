"""Constructors and members of earlier releases that a rename cannot provide, implemented on the current classes."""

from __future__ import annotations

import inspect
import math
import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import wraps
from typing import Any

import torch
from torch import Tensor, nn

from ..errors import ArgumentError, check_type
from ..gossip import Exchange, Ledger
from ..methods.base import Method
from ..rules import Rule, Schedule
from ..runtime.budget import Batch, Budget
from ..runtime.comm.collectives import Collectives
from ..runtime.copying import copy_model
from ..runtime.engines.preflight import find_unused, try_loss
from ..runtime.from_core import METHOD_HINT
from ..runtime.gpu.formats import Loss, apply_formats, backward_weights
from ..runtime.gpu.streams import SideStreams, wait_for
from ..runtime.memory import Memory
from ..runtime.plan import Plan
from ..runtime.replica import Replica
from ..runtime.results.evaluate import Evaluator
from ..runtime.results.observers import RealObserver, TracedRun, VirtualObserver
from ..runtime.results.result import Point, Result
from ..runtime.results.score import device_of, score
from ..runtime.results.trace import Trace
from ..runtime.run import Run
from ..runtime.threads import Clock
from ..runtime.transport import Link, LinkTransport
from ..runtime.validation import check_task
from ..runtime.view import Observer, View
from ..task import Task
from .device import GPU, Place, place

ViewCallback = Callable[[View], None]
KEEP_AT_MOST = 2**30  # Bytes of snapshots that could wait for evaluation. None wait now.


class ComputedAttribute:
    """A computed attribute that, unlike a property, an instance may overwrite with a value of its own."""

    def __init__(self, compute: Callable[[Any], Any]) -> None:
        self._compute = compute

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        return self if instance is None else self._compute(instance)


class InProcess(LinkTransport):
    """`LinkTransport` with the argument order and names of release 9e1a84e."""

    def __init__(
        self, clock: Clock, exchange: Exchange, link: Link | None, writers: int, memory: Memory | None = None
    ) -> None:
        super().__init__(clock, link, exchange, writers, Memory() if memory is None else memory)

    def put(self, mine: Replica, theirs: Replica, layer: int, writer: int, source: random.Random) -> None:
        super().put(mine, theirs, layer, writer, source)


def test_score(model: nn.Module, task: Task, chunk: int = 500) -> float:
    """Return the test accuracy, or the test loss if the task has no accuracy, in batches of about ``chunk`` samples."""
    return score(model, task, chunk)


def fill_missing_losses(points: list[Point]) -> None:
    """Replace each NaN training loss with the previous evaluation's loss, in place."""
    for index in range(1, len(points)):
        if math.isnan(points[index].loss):
            points[index] = replace(points[index], loss=points[index - 1].loss)


def check_types(task: object, method: object = ...) -> None:
    """Check the types of the task and, if it is given, the method."""
    check_task(task)
    if method is not ...:
        check_type("method", method, Method, METHOD_HINT)


def check_rule(rule: Any) -> None:
    """Check that an optimizer is a `Rule`."""
    cls = rule if isinstance(rule, type) else type(rule)
    if issubclass(cls, torch.optim.Optimizer):
        raise ArgumentError(f"rule={cls.__name__} is a torch.optim optimizer. Pass it as optimizer= instead.")
    check_type("rule", rule, Rule, "an optimizer, such as minilayup.rules.SGD(lr=0.05)")


def check_loss(
    task: Task, model: nn.Module, data: Any, autocast: str | None = None, stashed: bool = False
) -> list[str]:
    """Run `try_loss` on a task's loss, and return the names of the trainable parameters that it does not use."""
    loss_function = apply_formats(task.loss, device_of(model), autocast, channels_last=False)
    return find_unused(*try_loss(loss_function, model, data, stashed))


def load(replica: Replica, layers: list[Tensor], buffers: list[Tensor]) -> None:
    """Copy flattened layers and buffers (including frozen parameters) into a replica."""
    for layer, flat in zip(replica.layers, layers, strict=True):
        layer.flat.copy_(flat)
    for target, buffer in zip(replica.buffers(), buffers, strict=True):
        target.data.copy_(buffer)


def model_here(self: Evaluator) -> Replica:
    """Return a new local replica, into which a snapshot can be loaded."""
    return Replica(copy_model(self.run.model), layers=self.run.layers, device=device_of(self.run.model))


def write_off(ledger: Ledger, lost: int, living: list[int]) -> float:
    """Rescale the push-sum weights after a worker failure. Release ce1e980 had `Ledger.write_off` as a function."""
    return ledger.write_off(lost, living)


def install() -> None:
    """Add the old constructors and members to the current classes."""
    overload_constructor(Run, init_run, argument="task", expected=Task)
    overload_constructor(View, init_view, argument="observer", expected=Observer)
    overload_constructor(RealObserver, init_real_observer, argument="done", expected=Callable)
    overload_constructor(VirtualObserver, init_virtual_observer, argument="done", expected=Callable)
    accept_positional_state(Result)

    members = {
        (View, "read"): ComputedAttribute(lambda view: view.observer_state.read),
        (View, "since"): ComputedAttribute(lambda view: view.observer_state.since),
        (View, "value"): ComputedAttribute(get_loss),
        (View, "place"): ComputedAttribute(get_place),
        (View, "weights"): ComputedAttribute(get_weights),
        (Evaluator, "model_here"): model_here,
        (Evaluator, "note"): note,
        (Evaluator, "settle"): lambda self: None,  # No evaluation is ever pending.
        (Replica, "bring"): bring,
    }
    for (cls, name), member in members.items():
        setattr(cls, name, member)


def overload_constructor(cls: Any, old_init: Callable[..., None], argument: str, expected: Any) -> None:
    """Route a constructor call to ``old_init`` if it fits that signature and ``argument`` has the expected type."""
    current_init = cls.__init__
    old_signature = inspect.signature(old_init)

    def is_old_call(*args: Any, **kwargs: Any) -> bool:
        try:
            return isinstance(old_signature.bind(*args, **kwargs).arguments[argument], expected)
        except TypeError:  # The arguments do not fit the old signature.
            return False

    @wraps(current_init)
    def init(*args: Any, **kwargs: Any) -> None:
        (old_init if is_old_call(*args, **kwargs) else current_init)(*args, **kwargs)

    cls.__init__ = init
    cls.__init__.old_init = old_init


def accept_positional_state(cls: Any) -> None:
    """Let `Result` take ``state`` at its old position, which now belongs to the string ``unscored``."""
    current_init = cls.__init__

    @wraps(current_init)
    def init(self: Any, *args: Any, **kwargs: Any) -> None:
        current_init(self, *args, **kwargs)
        if not isinstance(self.unscored, str):
            vars(self).update(state=self.unscored, unscored="")

    cls.__init__ = init


def init_run(
    self: Run,
    task: Task,
    method: Method,
    model: nn.Module,
    clock: Clock,
    budget: Budget,
    rule: Rule,
    schedule: Schedule,
    trace: Trace,
    *,
    link: Link | None = None,
    seed: int = 0,
    shuffle: bool = True,
    micro_batches: int = 1,
    layers: str | list[str] = "module",
    devices: Sequence[torch.device] = (torch.device("cpu"),),
    autocast: str | None = None,
    channels_last: bool = False,
    memory: Memory | None = None,
    meeting: Callable[..., Collectives] = Collectives,
    transport: Callable[..., InProcess] = InProcess,
) -> None:
    """Initialize a `Run` from separate arguments instead of a `Plan`."""
    plan = Plan(
        task=task,
        method=method,
        model=model,
        rule=rule,
        schedule=schedule,
        samples=budget.samples,
        seconds=budget.seconds,
        target=budget.target,
        batch_size=budget.batch_size,
        devices=list(devices),
        seed=seed,
        shuffle=shuffle,
        slow={},
        link=link,
        trace=trace.on,
        every=budget.batch_size,  # Only engines read this; here the caller creates the evaluator.
        micro_batches=micro_batches,
        layers=layers,
        autocast=autocast,
        channels_last=channels_last,
    )

    def make_view(replica: Replica, loss: Loss, on_layer: Any, done: Any, observer: Observer, *options: Any) -> View:
        loss = apply_formats(loss, replica.device, autocast, channels_last)
        view = View(replica, loss, on_layer, getattr(observer, "done", done), observer, *options)
        vars(view)["place"] = place(replica.device, autocast, channels_last)
        return view

    if trace.on and type(self) is Run:  # Run itself used to record its updates and sends.
        self.__class__ = TracedRun
    Run.__init__(
        self,
        plan=plan,
        clock=clock,
        budget=budget,
        memory=Memory() if memory is None else memory,
        trace=trace,
        devices=devices,
        meeting=lambda workers, memory: meeting(clock=clock, workers=workers, link=link, memory=memory),
        transport=lambda exchange, writers, memory: transport(clock, exchange, link, writers, memory),
        view=make_view,
    )


def init_view(
    self: View,
    replica: Replica,
    loss: Loss,
    on_layer: Callable[..., None],
    observer: Observer,
    update: str = "layer",
    weights: str = "live",
    micro_batches: int = 1,
    autocast: str | None = None,
    channels_last: bool = False,
    sides: SideStreams | None = None,
) -> None:
    """Initialize a `View` that applies precision and memory format itself and reports batches to ``observer.done``."""
    run = find_run(observer)
    View.__init__(
        self,
        replica,
        apply_formats(loss, replica.device, autocast, channels_last),
        on_layer,
        done=run.on_batch_done if run else getattr(observer, "done", lambda view: None),
        observer=observer,
        update=update,
        weights=weights,
        micro_batches=micro_batches,
    )
    vars(self)["place"] = place(replica.device, autocast, channels_last)
    if sides is not None:
        self.module.register_forward_pre_hook(lambda *_: wait_for(sides.of(replica.worker), replica.device))


def init_real_observer(
    self: Any, clock: Clock, trace: Trace, slow: Sequence[float], check: ViewCallback, done: ViewCallback
) -> None:
    """Initialize a `RealObserver` with old-style callbacks, whose only argument is the batch's `View`."""
    RealObserver.__init__(self, clock, trace, slow, lambda view, batch, loss: check(view))
    self.done = done


def init_virtual_observer(
    self: Any,
    clock: Clock,
    trace: Trace,
    slow: Sequence[float],
    check: ViewCallback,
    done: ViewCallback,
    costs: dict[str, list[float]],
    jitter: float,
    per: str,
    randoms: Sequence[random.Random],
) -> None:
    """Initialize a `VirtualObserver` with old-style callbacks, whose only argument is the batch's `View`."""
    VirtualObserver.__init__(
        self,
        clock,
        trace,
        slow,
        lambda view, batch, loss: check(view),
        costs=costs,
        jitter=jitter,
        per=per,
        randoms=randoms,
    )
    self.done = done


def get_loss(view: View) -> float:
    """Return the loss of a `View`'s current batch."""
    return sum(loss.item() for loss in view._losses) / view.micro_batches


def find_run(observer: Observer) -> Any:
    """Return the `Run` that an `Observer` belongs to, or None unless its loss callback is an `Evaluator` method."""
    evaluator = getattr(getattr(observer, "check", None), "__self__", None)
    return getattr(evaluator, "run", None)


def get_place(view: View) -> Place:
    """Describe a `View`'s device, CUDA stream, precision and memory format as a `Place`."""
    run = find_run(view.observer)
    if run is None:
        return place(view.replica.device)
    found = place(view.replica.device, run.plan.autocast, run.plan.channels_last)
    if isinstance(found, GPU):
        found.stream = getattr(view, "stream", found.stream)
    return found


def get_weights(view: Any) -> str:
    """Return which weights a `View`'s backward pass uses: "live", "stashed" or "stashed (autocast)"."""
    return backward_weights("stashed" if view.stashed else "live", view.place._autocast, view.replica.flats)


def note(self: Evaluator, view: View, batch: Batch | None = None, loss: float | None = None) -> None:
    """Record a training loss, by default that of the `View`'s current batch."""
    batch = view.batch if batch is None else batch
    assert batch is not None
    self.record_loss(view, batch, get_loss(view) if loss is None else loss)


def bring(self: Replica, module: nn.Module, flats: list[Tensor], buffers: list[Tensor | None]) -> None:
    """Fill a remote rank's placeholder replica with a copy of its weights."""
    from ..runtime.multinode.gather import materialize_replica  # Loads ZeroMQ.

    materialize_replica(self, module, flats, buffers)
