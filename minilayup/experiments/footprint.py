"""The memory that training needs beyond the weights: activations saved for the backward pass, and gradients.

Bytes are counted tensor by tensor, so the numbers are the same on every machine.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any
from weakref import ref

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks

from ..data.batches import get_nbytes, tensors
from ..errors import check_type
from ..runtime.method import Method
from ..runtime.run import Run
from ..runtime.view import View
from ..task import Task
from ..trainer.engines.in_process import Virtual
from ..trainer.train import train
from ..weights.copying import address, copy_model
from ..weights.hooks import Gradients, Grads
from ..weights.replica import Layer, trainable
from .measure import instrument


@dataclass
class Live:
    """A timeline of the activation memory that autograd held during one forward and backward pass.

    Attributes:
        marks: ``(layer, seconds)`` at the start of each layer's forward pass, then ``(-1, seconds)`` at the end of the
            forward pass, then ``(layer, seconds)`` as gradients become ready.
        changes: ``(seconds, bytes held)`` after each change.
    """

    marks: list[tuple[int, float]]
    changes: list[tuple[float, int]]

    @property
    def peak(self) -> int:
        """The peak activation memory in bytes."""
        return max((size for _, size in self.changes), default=0)


class Saved:
    """A counter of the bytes that autograd currently holds for backward passes.

    A saved-tensor hook wraps each tensor that autograd saves. Autograd releases the wrapper once it has differentiated
    the operation, and the wrapper's destructor updates the count. Storage that several tensors share counts once, until
    the last of them is released.

    Args:
        changed: Callback that receives the new byte count after each change.

    Attributes:
        live: Bytes currently held.
        peak: Maximum of ``live`` so far.
    """

    def __init__(self, changed: Callable[[int], None] = lambda live: None) -> None:
        self.live = 0
        self.peak = 0
        self._on_change = changed
        self._ref_counts: Counter[int] = Counter()

    def outside(self, known: Iterable[Tensor]) -> saved_tensors_hooks:
        """Return a context manager that counts saved activations, excluding the storage of the ``known`` tensors."""
        addresses = set(map(_get_storage_address, known))
        return self.unless(lambda tensor: _get_storage_address(tensor) in addresses)

    def unless(self, is_excluded: Callable[[Tensor], bool]) -> saved_tensors_hooks:
        """Return a context manager that counts the saved tensors for which ``is_excluded`` is false."""

        def pack(tensor: Tensor) -> Tensor | _Held:
            return tensor if is_excluded(tensor) else _Held(self, tensor)

        def unpack(packed: Tensor | _Held) -> Tensor:
            return packed.tensor if isinstance(packed, _Held) else packed

        return saved_tensors_hooks(pack, unpack)

    def add(self, tensor: Tensor, holders: int) -> None:
        """Change the reference count of a tensor's storage by ``holders`` (1 or -1) and update the byte count."""
        storage = tensor.untyped_storage()
        before = self._ref_counts[storage._cdata]
        self._ref_counts[storage._cdata] = before + holders
        if (before == 0) != (before + holders == 0):
            self.live += holders * storage.nbytes()
            self.peak = max(self.peak, self.live)
            self._on_change(self.live)


def _get_storage_address(tensor: Tensor) -> int:
    """Return the address of a tensor's storage, without making a private copy of copy-on-write memory."""
    return address(tensor) - int(tensor.storage_offset()) * tensor.element_size()


class _Held:
    """A wrapper for a saved tensor that counts as activation memory until autograd releases it."""

    def __init__(self, saved: Saved, tensor: Tensor) -> None:
        self._saved = saved
        self.tensor = tensor.detach()  # Avoids a reference cycle when an operation saves its own output.
        saved.add(tensor, 1)

    def __del__(self) -> None:
        self._saved.add(self.tensor, -1)


def live_activations(task: Task, model: nn.Module, data: Any, layers: str | list[str] = "module") -> Live:
    """Record the activation memory over one forward and backward pass through a copy of a model.

    Weights, buffers, the batch, gradients and the temporary memory of operations are not counted.

    Args:
        task: The task that provides the loss.
        model: The model to measure.
        data: One batch.
        layers: How to group parameters into layers, as in `minilayup.train`.
    """
    model = copy_model(model)
    marks: list[tuple[int, float]] = []
    changes: list[tuple[float, int]] = []
    saved = Saved(lambda live: changes.append((time.perf_counter(), live)))

    def mark(layer: int, *_: object) -> None:
        marks.append((layer, time.perf_counter()))

    for index, (_, module, parameters) in enumerate(trainable(model, layers)):
        module.register_forward_pre_hook(partial(mark, index))
        for parameter in parameters:
            parameter.register_post_accumulate_grad_hook(partial(mark, index))

    excluded = (*model.parameters(), *model.buffers(), *tensors(data))
    with torch.random.fork_rng(devices=[]), saved.outside(excluded):
        loss = task.loss(model, data)
        mark(-1)
        loss.backward()
    return Live(marks, changes)


def gradient_memory(model: nn.Module, loss: Tensor, update: str) -> tuple[int, list[tuple[str, str, int]]]:
    """Run a backward pass with minilayup's gradient hooks and track gradient memory, without changing the weights.

    Only finished parameter gradients count, not autograd's intermediate results.

    Args:
        model: The model that computed ``loss``.
        loss: The scalar to differentiate.
        update: "layer" releases each layer's gradients once they are ready. "block" holds them until the pass ends.

    Returns:
        The peak in bytes, and the events in order as ``(layer name, "ready" or "written", bytes held afterward)``.
    """
    names, _, leaves = map(list, zip(*trainable(model)))
    live_bytes = 0
    peak = 0
    events = []

    def on_accumulate(leaf: Tensor) -> None:
        nonlocal live_bytes, peak
        assert leaf.grad is not None
        live_bytes += get_nbytes(leaf.grad)
        peak = max(peak, live_bytes)

    def on_ready(index: int) -> None:
        events.append((names[index], "ready", live_bytes))

    def on_update(index: int, grads: Grads) -> None:
        nonlocal live_bytes
        live_bytes -= sum(get_nbytes(grad) for grad in grads if grad is not None)
        events.append((names[index], "written", live_bytes))

    handles = [leaf.register_post_accumulate_grad_hook(on_accumulate) for layer in leaves for leaf in layer]
    gradients = Gradients(leaves, names, on_ready, on_update, update)  # Its hooks run after `on_accumulate`.
    loss.backward()
    gradients.finish()
    for handle in handles:
        handle.remove()
    return peak, events


@dataclass(frozen=True)
class Footprint:
    """The peak memory of a training run in bytes, summed over all workers.

    Attributes:
        activations: Tensors saved for backward passes, including the batches.
        gradients: Finished gradients that the method has not released yet.
        together: Peak of the sum of activations and gradients.
        kept: Persistent memory: weights, optimizer state, weight copies for backward passes, and auxiliary modules such
            as local classifiers.
    """

    activations: int
    gradients: int
    together: int
    kept: int = 0


def footprint(task: Task, method: Method, *, engine: Virtual | None = None, **options: Any) -> Footprint:
    """Train on the virtual clock and measure peak activation and gradient memory, without affecting the run.

    Args:
        task: The model, data and loss.
        method: The training method.
        engine: Settings of the virtual clock. It runs one thread at a time, so all threads' tensors can be inspected.
        **options: Arguments for `minilayup.train`.
    """
    clock = Virtual() if engine is None else engine
    check_type("engine", clock, Virtual, "a virtual clock, such as minilayup.Virtual()")

    saved = Saved()
    views: set[View] = set()
    delivered: list[ref[Tensor]] = []  # Gradients passed to the method. Synchronous methods hold them until all-reduce.
    persistent: dict[int, Tensor] = {}  # By storage object, because copy-on-write memory can change its address.
    gradient_peak = 0
    combined_peak = 0

    def on_setup(run: Run, view: View | None) -> saved_tensors_hooks | None:
        buffers = [leaf for leaves in view.leaves for leaf in leaves] if view else run.memory.buffers
        persistent.update((tensor.untyped_storage()._cdata, tensor) for tensor in buffers if isinstance(tensor, Tensor))
        return None if view else saved.unless(lambda tensor: tensor.untyped_storage()._cdata in persistent)

    def on_gradients(view: View, layer: Layer, grads: Grads) -> None:
        # Gradient memory only falls when the method releases gradients, so sampling just before that finds the peak.
        nonlocal delivered, gradient_peak, combined_peak
        views.add(view)
        delivered = [reference for reference in delivered if reference() is not None]
        delivered += [ref(grad) for grad in grads if grad is not None]

        held = [reference() for reference in delivered]
        for other in views:
            held += [leaf.grad for leaves in other.leaves for leaf in leaves]
        gradient_bytes = sum(get_nbytes(grad) for grad in held if grad is not None)
        gradient_peak = max(gradient_peak, gradient_bytes)
        combined_peak = max(combined_peak, gradient_bytes + saved.live)

    train(task, instrument(method, on_gradients, on_setup), engine=clock, progress=False, **options)
    sizes = {_get_storage_address(tensor): tensor.untyped_storage().nbytes() for tensor in persistent.values()}
    return Footprint(
        activations=saved.peak,
        gradients=gradient_peak,
        together=max(saved.peak, combined_peak),
        kept=sum(sizes.values()),
    )
