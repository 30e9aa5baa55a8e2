"""The memory that training needs beyond the weights: activations saved for the backward pass, and gradients.

Bytes are counted tensor by tensor, so the numbers are the same on every machine.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any
from weakref import finalize, ref

import torch
from torch import Tensor, UntypedStorage, nn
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
from ..weights.hooks import Grads
from ..weights.replica import Layer
from .measure import instrument

__all__ = ["Footprint", "footprint"]


@dataclass
class Live:
    """A timeline of the activation memory that autograd held during one forward and backward pass.

    Attributes:
        changes: ``(seconds, bytes held)`` after each change.
    """

    changes: list[tuple[float, int]]

    @property
    def peak(self) -> int:
        """The peak activation memory in bytes."""
        return max((size for _, size in self.changes), default=0)


class Saved:
    """A counter of the bytes that autograd currently holds for backward passes.

    A saved-tensor hook gives autograd an alias of each tensor that it saves. Autograd releases the alias once it has
    differentiated the operation, which updates the count. Storage that several tensors share counts once, until the
    last of them is released.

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

        def pack(tensor: Tensor) -> Tensor:
            if is_excluded(tensor):
                return tensor
            alias = tensor.detach()  # Avoids a reference cycle when an operation saves its own output.
            storage = tensor.untyped_storage()
            self._count(storage, 1)
            finalize(alias, self._count, storage, -1)
            return alias

        return saved_tensors_hooks(pack, lambda tensor: tensor)

    def _count(self, storage: UntypedStorage, holders: int) -> None:
        """Change the reference count of a storage by ``holders`` (1 or -1) and update the byte count."""
        before = self._ref_counts[storage._cdata]
        self._ref_counts[storage._cdata] = before + holders
        if (before == 0) != (before + holders == 0):
            self.live += holders * storage.nbytes()
            self.peak = max(self.peak, self.live)
            self._on_change(self.live)


def _get_storage_address(tensor: Tensor) -> int:
    """Return the address of a tensor's storage, without making a private copy of copy-on-write memory."""
    return address(tensor) - int(tensor.storage_offset()) * tensor.element_size()


def live_activations(task: Task, model: nn.Module, data: Any) -> Live:
    """Record the activation memory over one forward and backward pass through a copy of a model.

    Weights, buffers, the batch, gradients and the temporary memory of operations are not counted.

    Args:
        task: The task that provides the loss.
        model: The model to measure.
        data: One batch.
    """
    model = copy_model(model)
    changes: list[tuple[float, int]] = []
    saved = Saved(lambda live: changes.append((time.perf_counter(), live)))

    excluded = (*model.parameters(), *model.buffers(), *tensors(data))
    with torch.random.fork_rng(devices=[]), saved.outside(excluded):
        task.loss(model, data).backward()
    return Live(changes)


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
