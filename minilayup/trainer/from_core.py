"""`FromCore`, which runs a function like `minilayup.core.layup` as a `Method`."""

import copy
import re
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property, partial
from types import FunctionType
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from .. import core, rules
from ..core.all_reduce import Bucket
from ..core.replica import average_weights
from ..core.support.model_state.result import copy_with_state
from ..core.threads import ThreadFunction
from ..core.view import Loss
from ..errors import ArgumentError, SetupError, check_type, choose, number, positive_int
from ..host.process_state import RNG_LOCK, seeded
from ..runtime.method import Method
from ..runtime.run import Run
from ..runtime.scheduling.budget import Batch
from ..runtime.scheduling.threads import Program
from ..runtime.view import View
from ..task import Task
from ..weights.hooks import Grads
from ..weights.model_checks import check_model
from ..weights.replica import Layer, Replica
from .checks.custom_state import walk

METHOD_HINT = "a training method, such as minilayup.LayUp(workers=2) or minilayup.FromCore(function, workers=2)"

# What to use instead of each attribute of `core.Run` that the runtime lacks.
_REPLACEMENTS = {
    "data": "Take batches from run.batches() or run.rounds().",
    "on_batch": "Pass on_evaluation= or watch=.",
    "threads": "Wait for another thread with run.queue(), and stop early with on_evaluation= or target=.",
    "momentum": "It needs optimizer=lu.rules.SGD(momentum=...). run.write() applies any optimizer.",
}


class _Structure(NamedTuple):
    """The threads and replicas of a function, which an engine needs before it creates a run."""

    groups: list[str]  # `Program.group` of each thread.
    replicas: int
    synchronous: bool


class FromCore(Method):
    """A function of the core as a method for `minilayup.train` and `minilayup.compare`.

    Example::

        lu.train(task, lu.FromCore(core.layup, workers=4), epochs=1, engine="virtual", slow={1: 4.0})

    Only ``run.put``, ``run.all_reduce`` and ``run.transfer`` use ``link=``. Direct access to another replica costs
    nothing.

    The function is called several times, first to count its threads and replicas without starting them. It is called
    again after each checkpoint, which resets the local variables of its threads.

    These things also differ from the core:

    * In the first call, ``run.lr``, ``run.momentum``, ``run.seed`` and ``run.devices`` have the defaults of
      `minilayup.core.train`, so check their values only inside a thread.
    * The function may create at most one replica per worker, in worker order. For a server's weights, clone each
      ``layer.flat``.
    * Changes to the weights that bypass ``run.write`` and ``run.step`` do not count toward staleness.
    * The keys of ``slow=`` are thread indices. Only forward and backward passes are slowed, so return a server thread
      last.
    * ``run.threads``, ``run.data`` and ``run.on_batch`` are not available, and ``run.lr`` cannot be assigned to.

    Args:
        function: A method as `minilayup.core.train` takes it. Set its options with ``functools.partial``.
        workers: Number of workers, as in `minilayup.core.train`.
    """

    common_memory = True  # The function may read any replica.
    _wraps_function = True

    def __init__(self, function: Callable[[Any], Sequence[ThreadFunction]], workers: int = 1) -> None:
        if isinstance(function, type) or not callable(function):
            raise ArgumentError(f"function={function!r} is not allowed. Pass a function of a run, such as core.layup.")
        self.function = function
        self.workers = positive_int("workers", workers)
        self.identical = function is core.sync_sgd  # Inspection cannot tell whether other replicas stay equal.

    @property
    def name(self) -> str:
        return _get_name(self.function)

    def __repr__(self) -> str:
        options = {"workers": self.workers, **getattr(self.function, "keywords", {})}
        # This text labels results, so it must be stable. Omit addresses, and lists and dicts, which may be logs.
        text = ", ".join(f"{key}={value!r}" for key, value in options.items() if not isinstance(value, (list, dict)))
        return f"{self.name}({re.sub(r' at 0x[0-9a-fA-F]+', '', text)})"

    __str__ = __repr__

    @property
    def _may_lose_state(self) -> bool:
        """Whether a restart of the threads may change the result. The core's own functions keep no state in them."""
        return getattr(self.function, "func", self.function) not in vars(core.methods).values()

    @property
    def threads(self) -> int:
        return len(self._structure.groups)

    @property
    def replicas(self) -> int:
        return self._structure.replicas

    @property
    def synchronous(self) -> bool:  # type: ignore[override]
        return self._structure.synchronous

    def slowable(self) -> set[int | str]:
        return {*range(self.threads), *self._structure.groups}

    def programs(self, run: Run) -> list[Program]:
        core_run = _CoreRun(run)
        bodies = self.function(core_run)
        if len(bodies) != (threads := run.plan.method.threads):
            raise ArgumentError(
                f"{self} returned {threads} threads at first, and now {len(bodies)}. Return equally many in "
                "every call. If their number depends on the layers, keep layers='module'."
            )
        groups = _name_groups(bodies)
        return [Program(i, partial(core_run._run_thread, body), groups[i]) for i, body in enumerate(bodies)]

    @cached_property
    def _structure(self) -> _Structure:
        # Placeholders, until `resolve_method` has the task.
        return self._inspect(nn.Sequential(*(nn.PReLU() for _ in range(4))), lambda module, batch: torch.ones(()))

    def _inspect(self, model: nn.Module, loss: Loss) -> _Structure:
        run = _InspectionRun(model, loss, [], self.workers, [torch.device("cpu")], 0.05, 0.0, 0, None)
        del run.data
        bodies = self.function(run)
        if not (isinstance(bodies, Sequence) and bodies and all(map(callable, bodies)) and run.replicas):
            raise ArgumentError(f"{self} must create replicas with run.replica(), and return one function per thread.")

        names = {name for value in walk(bodies) if isinstance(value, FunctionType) for name in value.__code__.co_names}
        # If in doubt, assume collectives. That only costs an unused process group, and ends the run if a process dies.
        synchronous = "batches" not in names or bool(names & {"rounds", "all_reduce"})
        return _Structure(_name_groups(bodies), len(run.replicas), synchronous)


def resolve_method(method: Method, task: Task) -> Method:
    """Check a method's type. For `FromCore`, return a copy that has inspected its function with the task's model."""
    check_type("method", method, Method, METHOD_HINT)
    if isinstance(method, FromCore):
        method = copy.copy(method)
        with RNG_LOCK, seeded(0):
            model = task.model()
            check_model(model)
            method._structure = method._inspect(model, task.loss)
    return method


def _name_groups(bodies: Sequence[ThreadFunction]) -> list[str]:
    """Return each thread's role for timelines and ``slow=``, such as "forward" for the function ``run_forward``."""
    names = [_get_name(body).removeprefix("run_") for body in bodies]
    return names if len(set(names)) > 1 else ["worker"] * len(names)


def _get_name(function: Any) -> str:
    function = getattr(function, "func", function)
    return getattr(function, "__name__", type(function).__name__)


class _InspectionRun(core.Run):
    """A run for counting a function's threads and replicas. It never trains, so its replicas share their weights."""

    def __getattr__(self, name: str) -> Any:
        fix = _REPLACEMENTS.get(name, "Use operations that core.Run lacks only inside a thread, or subclass lu.Method.")
        raise AttributeError(f"run.{name} is not available before the threads start. {fix}")

    def replica(self, worker: int = 0) -> Any:
        if not self.replicas:
            return super().replica(worker)
        self.replicas.append(copy.copy(self.replicas[0]))
        self.replicas[-1].worker = worker
        return self.replicas[-1]


class _CoreRun:
    """The interface of `minilayup.core.Run` on a `Run`. Operations that already agree are forwarded."""

    _wraps_function = True  # The function may store its state in attributes.

    def __init__(self, run: Run) -> None:
        self._run = run
        self._latest: dict[int | None, Batch] = {}  # The batch that each thread took last. None stands for any thread.
        self._uncounted: list[None] = []  # One entry per batch that has had no backward pass yet. pop() is atomic.
        self._uses_optimizer = run.memory.integers(1)  # A flag that all processes share.
        vars(self).update(loss=run.task.loss, devices=list(run.plan.devices))  # type: ignore[attr-defined]

    def __getattr__(self, name: str) -> Any:
        if name == "momentum" and isinstance(rule := self._run.rule.at(self._run.samples), rules.SGD):
            if rule == rules.SGD(rule.lr, rule.momentum):  # The function can apply such an optimizer itself.
                self._uses_optimizer[0] = 1
            return rule.momentum
        if name in _REPLACEMENTS:
            raise SetupError(f"run.{name} is not available in this run. {_REPLACEMENTS[name]}")
        return getattr(self._run, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name in core.Run.__dataclass_fields__:
            raise SetupError(
                f"Assigning to run.{name} would have no effect. Set it in the Task or in the call of lu.train, and "
                "pass schedule= or scheduler= for a learning rate or momentum that changes."
            )
        vars(self)[name] = value

    def average(self) -> nn.Module:
        averaged = copy_with_state(self._run.replicas, states={}, is_final=False)  # The runtime has its own states.
        average_weights(self._run.replicas, averaged)
        return self._run.model_states.apply_to(averaged)

    @property
    def lr(self) -> float:
        return self._get_batch().lr if self._latest else self._run.rule.lr

    @property
    def started(self) -> int:
        return self._run.budget.taken

    def view(self, replica: Replica, on_layer: Any, update: str = "layer", weights: str = "live") -> View:
        choose("update", update, ("layer", "block"))
        choose("weights", weights, ("live", "stashed"))
        if on_layer == self.write:
            self._uses_optimizer[0] = 1
            on_layer = self._run.write  # The run recognizes this one, and joins the steps of all layers.
        elif isinstance(getattr(on_layer, "__self__", None), Bucket):
            update = "manual"  # Unscale and clip the mean gradient, as with DistributedDataParallel.

        view: Any = self._run.view(replica, on_layer, update, weights)
        view.forward = partial(self._forward, view.forward)
        view._on_done = self._on_backward_done
        return view  # type: ignore[no-any-return]

    def batches(self, worker: int) -> Iterator[Any]:
        return map(self._unwrap, self._run.batches(worker))

    def rounds(self, worker: int) -> Iterator[Any]:
        return map(self._unwrap, self._run.rounds(worker))

    def write(self, view: View, layer: Layer, grads: Grads) -> None:
        self._uses_optimizer[0] = 1
        self._run.write(_check_view(view), layer, grads)

    def step(self, view: View, grads: Mapping[Layer, Grads]) -> None:
        self._uses_optimizer[0] = 1
        self._run.step(_check_view(view), grads)

    def all_reduce(self, worker: int, tensors: Iterable[Tensor | None]) -> list[Tensor | None]:
        return self._run.all_reduce(worker, list(tensors))

    def draw_peer(self, worker: int, probability: float) -> int | None:
        return self._run.draw_peer(worker, number("probability", probability, 0, 1))

    def _run_thread(self, body: ThreadFunction) -> None:
        body()
        run = self._run
        rule = run.rule.at(0)
        if rule != rules.SGD(rule.lr) and not self._uses_optimizer[0] and run.updates > run.plan.method.threads:
            run._on_warning(
                f"optimizer= was not applied, because {run.plan.method} never called run.write or run.step. "
                "A function that updates the weights itself can only apply run.lr and run.momentum."
            )

    def _unwrap(self, batch: Batch) -> Any:
        """Return a batch's data, which is all that the core hands out, and remember its position in the run."""
        self._latest[None] = self._latest[threading.get_ident()] = replace(batch, data=None)
        self._uncounted.append(None)
        return batch.data

    def _get_batch(self) -> Batch:
        if not self._latest:
            raise SetupError(f"view.forward() was called before the run's first batch. {_REPLACEMENTS['data']}")
        return self._latest.get(threading.get_ident(), self._latest[None])

    def _forward(self, forward: Callable[[Batch], Tensor], batch: Any) -> Tensor:
        return forward(replace(self._get_batch(), data=batch))

    def _on_backward_done(self, view: View) -> None:
        try:
            self._uncounted.pop()
        except IndexError:  # A second pass over a batch trains on no further samples.
            return
        self._run.on_batch_done(view)


def _check_view(view: View) -> View:
    if getattr(view, "batch", None) is None:
        raise SetupError("An update needs a batch for its learning rate. Pass the view that computed the gradients.")
    return view
