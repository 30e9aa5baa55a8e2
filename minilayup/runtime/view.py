"""The view of `minilayup.core.view`, with observers, micro-batches, loss scaling and clipping."""

import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, cast

from torch import Tensor, nn

from ..core import view as core
from ..data.batches import split
from ..errors import SetupError
from ..weights.copying import copy_model
from ..weights.gradients import GradientTransform
from ..weights.hooks import Gradients, Grads
from ..weights.replica import Layer, Replica
from .scheduling.budget import Batch
from .scheduling.launch_lock import LaunchLock
from .scheduling.threads import Program

# Kinds of pass other than "forward" and "backward". Traces store these strings.
AUXILIARY = "beside"  # An auxiliary computation, such as a local loss.
INPUT_GRADIENTS = "inputs"  # A backward pass that computes only the gradients of the inputs.


BACKWARD_MESSAGE = (
    "The method called loss.backward(), so the batch would not be counted, timed or traced. "
    "Call view.backward(loss) instead."
)


class NoLock(nullcontext[None]):
    """A lock that never blocks, for models that any number of threads can run at once."""

    # Both methods must do nothing, and are called for every layer. ``bool()`` has no effect, and is faster to call than
    # an empty Python method. Callers ignore its result.
    acquire = release = bool


class Observer:
    """Callbacks around the forward and backward passes of a `View`. This base class does nothing.

    Its subclasses in `minilayup.trainer` advance virtual time, slow down stragglers, record the trace and check the
    loss.
    """

    def on_view_created(self, view: View) -> Callable[[int], None] | None:
        """Register a new `View`.

        Returns:
            An optional callback that receives a layer's index whenever the view has computed that layer's gradients.
        """
        return None

    def on_batch_start(self, view: View) -> None:
        """Handle the start of a new batch, ``view.batch``."""

    def on_pass_start(self, view: View, kind: str) -> None:
        """Handle the start of a forward, backward or auxiliary pass.

        Args:
            view: View that runs the pass.
            kind: "forward", "backward", `INPUT_GRADIENTS` or `AUXILIARY`.
        """

    def on_compute_start(self, view: View) -> None:
        """Handle the end of a wait at the start of a pass, such as DDP's broadcast of the buffers."""

    def on_layers_read(self, view: View, indices: Sequence[int]) -> None:
        """Handle the point at which a replayed forward pass reads the layers with these indices in ``view.layers``."""

    def on_pass_end(self, view: View, kind: str) -> None:
        """Handle the end of the pass that `on_pass_start` announced."""

    def wait_for_device(self, view: View) -> None:
        """Block until a GPU has executed the calling thread's work, if the run's measurements need that."""

    def on_loss(self, view: View, batch: Batch, loss: float) -> None:
        """Handle the loss value of a batch once it is available on the CPU."""


class View(core.View):
    """A `minilayup.core.view.View` that reports its passes to an `Observer` and transforms its gradients.

    Methods create views with `minilayup.runtime.run.Run.view`.

    Args:
        replica: Replica whose weights the view reads.
        loss: Function ``(module, data)`` that returns a scalar tensor.
        on_layer: Callback ``(view, layer, grads)`` for each layer that is due for its update.
        done: Callback that receives the view when a batch is complete.
        observer: Observer to notify of each pass.
        update: When to call ``on_layer``: "layer" during the backward pass, or "block" after it. "manual" is like
            "layer", but the gradients are neither unscaled nor clipped until the method passes them to `Run.step`.
        weights: Which weights the backward pass uses. "live": the newest ones, because the parameters alias the
            replica's storage (LayUp, PD-ASGD). "stashed": those of the forward pass, copied by `begin` (PipeDream).
            The two cannot differ where autograd saves a copy anyway: under autocast or with weight normalization.
        micro_batches: Number of equal parts per batch, whose gradients are accumulated into one update. `forward` also
            runs the backward passes of all parts but the last.

    Attributes:
        batch: Batch in flight.
        block: Indices of the layers whose gradients are computed, or None for all. See `train_only`.
        program: `Program` of the thread that currently uses the view.
        stashed: Whether ``weights`` is "stashed".
        update: The ``update`` argument.
        transform: Loss scaling and clipping, applied before ``on_layer`` receives the gradients.
        on_all_layers: Optional callback ``(view, grads by layer)`` that replaces ``on_layer`` after the backward pass.
        pass_lock: Lock that the view holds while it computes, but not during its callbacks. See `Run.pass_lock`.
        launch_lock: The run's `Clock.launch_lock`.
        rewind_guard: Context for backward passes. It rejects activation checkpointing that would need ``pass_lock``.
        observer_state: Per-view data that belongs to the observer.
    """

    replica: Replica
    layers: list[Layer]
    observer_state: Any = None
    launch_lock = LaunchLock(is_enabled=False)
    _hooks: Gradients

    def __init__(
        self,
        replica: Replica,
        loss: Callable[[nn.Module, Any], Tensor],
        on_layer: Callable[[View, Layer, Grads], None],
        done: Callable[[View], None] = lambda view: None,
        observer: Observer | None = None,
        update: str = "layer",
        weights: str = "live",
        micro_batches: int = 1,
    ) -> None:
        self.micro_batches = micro_batches
        self._on_done = done
        self.update = update
        self.transform = GradientTransform()
        self.on_all_layers: Callable[[View, dict[Layer, Grads]], None] | None = None
        self._heap_anchor: Grads | None = None
        self._is_open = False  # Whether a forward pass still awaits its backward pass.
        self._in_backward = False
        self.observer = Observer() if observer is None else observer

        self.stashed = weights == "stashed"
        self.batch: Batch | None = None
        self.block: range | None = None
        self.program = Program(replica.worker, lambda: None)
        self._losses: list[Tensor] = []  # One per micro-batch.
        super().__init__(replica, loss, cast(core.LayerCallback, on_layer), update, weights)
        self.pass_lock: threading.Lock | NoLock = NoLock()
        self.rewind_guard: AbstractContextManager[None] = nullcontext()

    def _copy_module(self, replacements: dict[int, Tensor]) -> nn.Module:
        return copy_model(self.replica.module, memo=replacements)

    def _register_hooks(self, update: str) -> Gradients:
        return Gradients(
            self.leaves,
            names=[layer.name for layer in self.layers],
            computed=self.observer.on_view_created(self),
            write=self._on_gradients,
            update="layer" if update == "manual" else update,
            write_all=self._on_remaining_gradients,
        )

    def wrap(self, kind: Callable[..., Callable[[Any], Tensor]]) -> None:
        """Compute the loss through a wrapper, such as DistributedDataParallel. Time before the loss counts as waiting.

        Args:
            kind: Factory ``(module, loss)`` that returns a function from batch data to the loss.
        """
        loss = self._loss

        def compute_loss(module: nn.Module, data: Any) -> Tensor:
            self.observer.on_compute_start(self)
            return loss(module, data)

        wrapped = kind(self.module, compute_loss)
        self._loss = lambda module, data: wrapped(data)

    def train_only(self, block: range | None) -> None:
        """Compute gradients only for the layers in ``block``, from the next batch on. None selects all layers.

        The backward pass then stops at the lowest of these layers and computes no weight gradients above the block.
        """
        if block != self.block:
            self.block = block
            for index, layer_leaves in enumerate(self.leaves):
                for leaf in layer_leaves:
                    leaf.requires_grad_(block is None or index in block)

    def begin(self, batch: Batch) -> None:
        """Start a batch: discard the state of the previous one, and stash the weights if ``weights="stashed"``."""
        self.batch = batch
        self._losses = []
        self.transform.begin()
        self.observer.on_batch_start(self)
        self._prepare_module()

    def _prepare_module(self) -> None:
        self._hooks.clear()
        self._copy_to_stash()

    def forward(self, batch: Batch) -> Tensor:
        """Run the forward pass of a batch and return the scalar loss to pass to `backward`."""
        is_unfinished = self._is_open and self.batch is not None and self.batch.index != batch.index
        if is_unfinished and any(leaf.grad is not None for leaves in self.leaves for leaf in leaves):
            raise SetupError(BACKWARD_MESSAGE)
        self._is_open = True
        self.begin(batch)
        parts = split(batch.data, self.micro_batches) if self.micro_batches > 1 else [batch.data]
        for part in parts[:-1]:
            self.accumulate(self.compute(part) / len(parts))
        loss = self.compute(parts[-1])
        self.report_loss(batch)
        return loss / len(parts) if len(parts) > 1 else loss

    def compute(self, part: Any) -> Tensor:
        """Run the forward pass of one micro-batch and return its loss."""
        self.observer.on_pass_start(self, "forward")
        with self.pass_lock:
            loss = self._loss(self.module, part)
        self._losses.append(loss.detach())
        self.observer.on_pass_end(self, "forward")
        return loss

    def accumulate(self, loss: Any) -> None:
        """Run the backward pass of a micro-batch other than the last, accumulating gradients without an update."""
        self._hooks.accumulating = True
        self._backpropagate(loss)
        self._hooks.accumulating = False
        self._hooks.reset()

    def report_loss(self, batch: Batch) -> None:
        """Pass the loss of the batch, averaged over its micro-batches, to the `Observer`."""
        self.observer.on_loss(self, batch, sum(part.item() for part in self._losses) / len(self._losses))

    def backward(self, loss: Any) -> None:
        """Run the backward pass, calling ``on_layer`` for each layer during it (or after it, with ``update="block"``).

        Args:
            loss: Result of `forward`, or any object with a ``backward()`` method, which must then apply
                ``transform.scale`` itself.
        """
        self._backpropagate(loss)
        self._finish_batch()

    def _backpropagate(self, loss: Any) -> None:
        self.observer.on_pass_start(self, "backward")
        if isinstance(loss, Tensor):
            loss = self.transform.scale_loss(loss)
        self._is_open = False
        self._in_backward = True
        try:
            self._compute_gradients(loss)
        finally:
            self._in_backward = False
        self.observer.on_pass_end(self, "backward")

    def _compute_gradients(self, loss: Any) -> None:
        with self.pass_lock, self.rewind_guard:
            loss.backward()
        if not self._hooks.accumulating:
            self._hooks.finish()

    def _on_gradients(self, index: int, grads: Grads) -> None:
        """Pass one layer's gradients to ``on_layer``, in the middle of the backward pass."""
        if not self._in_backward:
            raise SetupError(BACKWARD_MESSAGE)
        self.pass_lock.release()  # The callback may wait for another thread.
        try:
            if self.transform.is_active and self.update != "manual":
                self.transform([grads])
            self._on_layer(self, self.layers[index], grads)
        finally:
            self.pass_lock.acquire()

    def _on_remaining_gradients(self, by_index: dict[int, Grads]) -> None:
        """Pass on the gradients that remain after the backward pass, last layer first."""
        if self.update != "manual" and self.transform.is_active:
            self.launch_lock.leave()  # Clipping by the global norm waits for the GPU.
            self.transform([by_index[index] for index in sorted(by_index)])
        if self.on_all_layers is None:
            for index, grads in by_index.items():
                super()._on_gradients(index, grads)
            return
        by_layer = {self.layers[index]: grads for index, grads in by_index.items()}
        if self._heap_anchor is None:
            self._heap_anchor = _choose_heap_anchor(by_layer)
        self.on_all_layers(self, by_layer)

    def _finish_batch(self) -> None:
        """Report that the batch is complete."""
        self._on_done(self)


def _choose_heap_anchor(by_layer: dict[Layer, Grads]) -> Grads:
    """Choose one layer's gradients to keep allocated for the whole run, or none.

    When all gradients are freed together, glibc returns a thread's heap to the system, and the next backward pass pays
    for page faults. A live allocation at the end of the heap prevents that. Allocations from 32 MiB bypass the heap.
    """
    total = sum(layer.flat.nbytes for layer in by_layer)
    layer = max(reversed(by_layer), key=lambda layer: layer.flat.nbytes)
    return by_layer[layer] if layer.flat.is_cpu and 2**20 < layer.flat.nbytes < min(2**25, total / 4) else []
