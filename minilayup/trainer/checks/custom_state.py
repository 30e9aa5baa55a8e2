"""Support for user-defined methods and optimizers that create their state with ordinary PyTorch calls.

Only buffers in the run's `Memory` are checkpointed and shared between processes. `adopt_tensors` finds the other
tensors that `Method.programs` and `Rule.begin` have created, such as a ``.clone()`` of the weights, and adds them.
"""

import contextlib
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ...errors import ArgumentError
from ...methods.adapter import RunAdapter
from ...runtime.method import Method
from ...runtime.scheduling.queues import Barrier, ClockQueue
from ...runtime.scheduling.threads import Program
from ...weights.copying import copy_model
from ...weights.memory import Memory
from ...weights.replica import Replica
from ..config.plan import Plan

Storages = dict[int, list[Tensor]]  # Tensors, grouped by the identity of their storage.


def is_builtin(value: object) -> bool:
    """Return whether an object's class is defined in minilayup, and does not wrap a user's function."""
    return type(value).__module__.startswith("minilayup.") and not _wraps_function(value)


def _wraps_function(value: object) -> bool:
    return hasattr(type(value), "_wraps_function")


def walk(roots: Iterable[Any], skip: Iterable[Any] = ()) -> Iterator[Any]:
    """Yield the objects reachable through closures, containers and user-defined objects, in a reproducible order."""
    seen = {id(value): value for value in skip}
    pending = deque(roots)
    while pending:
        value = pending.popleft()
        if id(value) in seen and type(value) is not int:  # Equal small integers are one object.
            continue
        seen[id(value)] = value
        yield value

        if isinstance(value, (list, tuple, deque)):
            pending += value
        elif isinstance(value, dict):
            pending += value.values()
        elif isinstance(value, partial):
            pending += (value.func, value.args, value.keywords)
        elif isinstance(value, MethodType):
            pending += (value.__self__, value.__func__)
        elif isinstance(value, FunctionType):
            pending.append(value.__defaults__)
            for cell in value.__closure__ or ():
                with contextlib.suppress(ValueError):  # The variable has no value yet.
                    pending.append(cell.cell_contents)
        elif isinstance(value, RunAdapter) or not (isinstance(value, (Tensor, type, ModuleType)) or is_builtin(value)):
            pending += getattr(value, "__dict__", {}).values()


def find_storages(roots: Iterable[Any]) -> Storages:
    """Return the dense tensors that `walk` reaches."""
    storages = defaultdict(list)
    for value in walk(roots):
        if isinstance(value, Tensor) and value.layout == torch.strided and not value.is_meta and value.numel():
            storages[value.untyped_storage()._cdata].append(value)
    return dict(storages)


def adopt_tensors(roots: Iterable[Any], existing: Storages, memory: Memory) -> None:
    """Add the tensors reachable from ``roots`` to a run's memory, except the ``existing`` ones."""
    known = existing | find_storages(memory.buffers)
    found = {key: tensors for key, tensors in find_storages(roots).items() if key not in known}
    memory.begin_optional()  # Earlier releases did not save these tensors.
    for tensors in found.values():
        source = torch.empty(0, dtype=torch.uint8, device=tensors[0].device).set_(tensors[0].untyped_storage())
        target = memory.adopt(source)
        if target is not source:
            for tensor in tensors:
                typed = target.view(tensor.dtype)
                offset = typed.storage_offset() + tensor.storage_offset()
                tensor.data = typed.as_strided(tensor.shape, tensor.stride(), offset)


class StateMonitor:
    """A check for state that appears during training, too late for `adopt_tensors`, or that is not in tensors."""

    def __init__(self, roots: list[Any], memory: Memory, method: Method | None = None) -> None:
        # In the core, threads share Python numbers. A `Method` has the run's memory for that.
        self._types = (np.ndarray, int, float) if _wraps_function(method) else np.ndarray
        self._scalars = [buffer for buffer in memory.buffers if not isinstance(buffer, Tensor)]
        self._roots = roots
        found = find_storages([roots, memory.buffers])
        self._storages = {key: tensors[0].untyped_storage() for key, tensors in found.items()}  # Keeps the keys unique.
        self._values = self._hash_values()

    def has_changed(self) -> bool:
        """Return whether the roots reach a new tensor storage or different values."""
        return not find_storages(self._roots).keys() <= self._storages.keys() or self._hash_values() != self._values

    def _hash_values(self) -> list[int]:
        values = walk(self._roots, skip=self._scalars)
        return [hash(np.asarray(value).tobytes()) for value in values if isinstance(value, self._types)]


def check_rule_state(plan: Plan) -> None:
    """Check that a step of a user-defined optimizer changes its state only in place, where a checkpoint can see it."""
    rule = plan.rule.at(0)
    memory = Memory()
    layer = Replica(copy_model(plan.model, Tensor.detach), layers=plan.layers, device=plan.devices[0]).layers[-1]
    layer.state = rule.begin(layer, memory)

    def list_state() -> list[Any]:
        scalars = [buffer for buffer in memory.buffers if isinstance(buffer, list)]
        return [value for value in walk([layer.state], skip=scalars) if isinstance(value, (Tensor, int, float))]

    before = list_state()
    grads = [torch.ones_like(tensor) for tensor in layer.tensors]
    sparse = plan.traits.sparse
    rule.step(layer, [g.to_sparse(1) if name in sparse else g for name, g in zip(layer.names, grads)], rule.lr)
    if list(map(id, before)) != list(map(id, list_state())):
        raise ArgumentError(
            f"{type(rule).__name__}.apply() assigns new objects to its state, which a checkpoint would lose. "
            "Create all state in begin(), with tensors or memory.integers() for counters, and update it in place."
        )


def describe_uncounted_threads(method: Method, programs: list[Program]) -> str:
    """Explain that a method has more threads than the run has allocated counters and trace buffers for."""
    return (
        f"{method.name}.programs() returned {len(programs)} programs, but its `threads` is {method.threads}. "
        "Override that property so that it counts every program, including a server."
    )


def check_process_programs(plan: Plan, programs: list[Program]) -> None:
    """Check that the threads of a user-defined method can be distributed over processes."""
    method = plan.method
    if len(programs) > method.threads:
        raise ArgumentError(describe_uncounted_threads(method, programs))

    ranks = [program.worker % method.workers for program in programs]
    channels = [{id(value) for value in walk([p.body]) if isinstance(value, (ClockQueue, Barrier))} for p in programs]
    for index, rank in enumerate(ranks):
        others = channels[:index] + channels[index + 1 :]
        if ranks.count(rank) == 1 and any(channels[index] & other for other in others):
            raise ArgumentError(
                f"The programs of {method.name} share a queue or barrier, which cannot connect processes. "
                "Use engine='threads' or 'virtual', or communicate through tensors and run.wait_until()."
            )
