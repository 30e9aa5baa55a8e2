"""The memory that training takes besides the weights: activations that wait for the backward pass, and gradients.

Both are counted, tensor by tensor, so that the numbers are the same on each machine; on a GPU, torch's allocator knows.
"""

from __future__ import annotations

import copy
import time
from collections import Counter
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass
from typing import Any
from weakref import ref

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks

from ..data.batches import tensors
from ..errors import check_type
from ..hooks import Gradients, Grads
from ..methods.base import Method
from ..replica import Layer, trainable
from ..run import Run
from ..runtime.engines.in_process import Virtual
from ..runtime.gpu.streams import torch_of
from ..task import Task
from ..train import train
from ..view import View
from .measure import looked_at


@dataclass
class Live:
    """The activations that autograd held during one pass forward and one backward.

    Attributes:
        marks: (layer, seconds) where each layer began in the forward pass; then (-1, …), the end of the forward pass;
            then where each layer's gradients were there.
        changes: (seconds, bytes live from then on).
    """

    marks: list[tuple[int, float]]
    changes: list[tuple[float, int]]

    @property
    def peak(self) -> int:
        """The most bytes that were live at once."""
        return max((size for _, size in self.changes), default=0)


class Saved:
    """Counts the bytes that autograd keeps for backward passes, from the moment it takes them to when it lets go.

    Autograd hands each tensor that it saves to a hook of ours, keeps what the hook returns, and drops it as soon as the
    operation that needed it has been differentiated; what we return notices that it is dropped.  A piece of storage
    counts once however many tensors look at it, from the first that is saved to the last that is dropped.

    Attributes:
        live, peak: bytes now, and the most there were.

    Args:
        changed: called with the bytes that are live from then on.
    """

    def __init__(self, changed: Callable[[int], None] = lambda live: None) -> None:
        self.live = self.peak = 0
        self._changed = changed
        self._holders: Counter[int] = Counter()

    def outside(self, known: Iterable[Tensor]) -> saved_tensors_hooks:
        """While this is entered, what forward passes save is counted; storage of the ``known`` tensors is not."""
        return self.beside({tensor.untyped_storage().data_ptr() for tensor in known})

    def beside(self, before: Container[int]) -> saved_tensors_hooks:
        """As `outside`, with the addresses of known storage, of which there may be more later."""

        def keep(tensor: Tensor) -> Tensor | _Held:
            return tensor if tensor.untyped_storage().data_ptr() in before else _Held(self, tensor)

        return saved_tensors_hooks(keep, lambda kept: kept.tensor if isinstance(kept, _Held) else kept)

    def counting(self, loss: Callable[[nn.Module, Any], Tensor]) -> Callable[[nn.Module, Any], Tensor]:
        """The same loss, with what its forward passes save counted: the batch, too, but not the weights and buffers."""

        def counted(module: nn.Module, batch: Any) -> Tensor:
            with self.outside((*module.parameters(), *module.buffers())):
                return loss(module, batch)

        return counted

    def add(self, tensor: Tensor, holders: int) -> None:
        """One holder more, or less, of a tensor's storage."""
        storage = tensor.untyped_storage()
        before = self._holders[storage.data_ptr()]
        self._holders[storage.data_ptr()] = before + holders
        if (before == 0) != (before + holders == 0):
            self.live += holders * storage.nbytes()
            self.peak = max(self.peak, self.live)
            self._changed(self.live)


class _Held:
    """Stands for a tensor in autograd's graph, and is counted until autograd lets go of it."""

    def __init__(self, saved: Saved, tensor: Tensor) -> None:
        self._saved, self.tensor = saved, tensor.detach()  # a layer that keeps its own output would keep itself alive
        saved.add(tensor, 1)

    def __del__(self) -> None:
        self._saved.add(self.tensor, -1)


def live_activations(task: Task, model: nn.Module, data: Any, layers: str | list[str] = "module") -> Live:
    """Count the bytes that autograd keeps for the backward pass, as `Saved` does, and when.

    What was there before the pass (weights, buffers, the batch) does not count; nor do gradients, and what an operation
    needs only while it runs.
    """
    trial = copy.deepcopy(model)
    marks: list[tuple[int, float]] = []
    changes: list[tuple[float, int]] = []
    saved = Saved(lambda live: changes.append((time.perf_counter(), live)))
    for i, (_, module, own) in enumerate(trainable(trial, layers)):
        module.register_forward_pre_hook(lambda m, x, i=i: marks.append((i, time.perf_counter())))
        for p in own:
            p.register_post_accumulate_grad_hook(lambda p, i=i: marks.append((i, time.perf_counter())))
    known = (*trial.parameters(), *trial.buffers(), *tensors(data))
    with torch.random.fork_rng(devices=[]), saved.outside(known):
        loss = task.loss(trial, data)
        marks.append((-1, time.perf_counter()))
        loss.backward()
    return Live(marks, changes)


def gradient_memory(
    model: nn.Module, loss: Tensor, update: str, cut: str | list[str] = "module"
) -> tuple[int, list[tuple[str, str, int]]]:
    """Back-propagate ``loss`` through minilayup's `Gradients`; count the bytes of the gradients that are alive.

    The weights stay as they are.

    Returns:
        The peak, and each event in order: (layer's name, "ready" or "written", bytes alive just after it).  Only
        finished gradients count, not what autograd holds on the way to them.
    """
    layers = list(trainable(model, cut))
    names, leaves = [name for name, _, _ in layers], [own for _, _, own in layers]
    alive = peak = 0
    events = []

    def arrived(leaf: Tensor) -> None:
        nonlocal alive, peak
        assert leaf.grad is not None
        alive += leaf.grad.nbytes
        peak = max(peak, alive)

    def ready(index: int) -> None:
        events.append((names[index], "ready", alive))

    def write(index: int, grads: Grads) -> None:
        nonlocal alive
        alive -= sum(grad.nbytes for grad in grads if grad is not None)
        events.append((names[index], "written", alive))

    handles = [leaf.register_post_accumulate_grad_hook(arrived) for own in leaves for leaf in own]
    gradients = Gradients(leaves, names, ready, write, update)  # its hooks come after `arrived`
    loss.backward()
    gradients.finish()
    for handle in handles:
        handle.remove()
    return peak, events


# -- a whole run -------------------------------------------------------------------------------------------------------
@dataclass(frozen=True)
class Footprint:
    """The most bytes of a run that were alive at once, of all workers together.

    Attributes:
        activations: what autograd keeps from forward passes for backward passes, the batches included.
        gradients: finished ones, until the method lets go of them.
        together: of both.
        kept: what a run has all the time: weights, the optimiser's state, copies of weights for backward passes, and
            what a method keeps beside the model, such as local classifiers.
    """

    activations: int
    gradients: int
    together: int
    kept: int = 0


def footprint(task: Task, method: Method, *, engine: Virtual | None = None, **options: Any) -> Footprint:
    """Count a run's bytes on the virtual clock; nothing else about the run changes.

    Args:
        options: those of `minilayup.train`.
    """
    clock = Virtual() if engine is None else engine
    check_type("engine", clock, Virtual, "a virtual clock: on it, one thread at a time can look at all others'")
    saved, views, given = Saved(), dict[int, View](), list[ref[Tensor]]()
    lasting: dict[int, int] = {}  # storage that a run has all the time: {address: bytes}
    peak = together = 0

    def around(run: Run, view: View | None) -> saved_tensors_hooks | None:
        own = [leaf for leaves in view.leaves for leaf in leaves] if view else run.memory.pieces
        storage = [tensor.untyped_storage() for tensor in own if isinstance(tensor, Tensor)]
        lasting.update((piece.data_ptr(), piece.nbytes()) for piece in storage)
        return None if view else saved.beside(lasting)

    def look(view: View, layer: Layer, grads: Grads) -> None:
        """The sum only falls when gradients are let go, so it is looked at just before."""
        nonlocal given, peak, together
        views[id(view)] = view
        given = [grad for grad in given if grad() is not None]  # a synchronous method keeps them until all have met
        given += [ref(grad) for grad in grads if grad is not None]
        handed = [grad() for grad in given]
        waiting = [leaf.grad for own in views.values() for leaves in own.leaves for leaf in leaves]
        there = sum(grad.nbytes for grad in (*handed, *waiting) if grad is not None)
        peak, together = max(peak, there), max(together, there + saved.live)

    train(task, looked_at(method, look, around), engine=clock, progress=False, **options)
    return Footprint(saved.peak, peak, max(saved.peak, together), sum(lasting.values()))


def allocated(task: Task, method: Method, devices: list[str], **options: Any) -> dict[str, int]:
    """The most bytes that torch has had allocated on each GPU during a run: weights, momentum, the data set, copies of
    the weights for the evaluation, activations and gradients.

    Args:
        options: those of `minilayup.train`.
    """
    gpu = torch_of(torch.device(devices[0]))
    gpu.init()  # the next call does not, and refuses devices that torch has not seen yet
    for device in set(devices):
        gpu.reset_peak_memory_stats(device)
    train(task, method, devices=devices, progress=False, **options)
    return {device: gpu.max_memory_allocated(device) for device in devices}
