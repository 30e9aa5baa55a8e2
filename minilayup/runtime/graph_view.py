"""A `TracedGPUView` that replays the CUDA graphs of `minilayup.runtime.gpu.graphs` for the batches that fit them.

The threads of a process take turns to launch their batches. If the host is the limit, a thread can launch several
batches in a turn of 5 ms, so asynchronous methods have less staleness than when the GPU is the limit.

Each view keeps the memory of its activations and gradients for the whole run, and with ``weights="stashed"`` a second
stash.
"""

import threading
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn

from ..data.batches import get_signature, tensors
from ..weights.hooks import Grads
from ..weights.replica import Replica
from .gpu.graphs import CapturedPasses
from .gpu_view import GPUState, TracedGPUView
from .scheduling.budget import Batch

SEED_STRIDE = 0x9E3779B97F4A7C15  # An odd number near 2**64 / φ, which keeps the batches of different seeds apart.


class GraphState:
    """The captured passes of a run, which its threads create before the clock starts.

    Args:
        seed: The run's seed.

    Attributes:
        captured: The passes that this process has captured.
        reserved: The passes for the view that a thread will create, by the thread's identifier.
        views: The run's views.
    """

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self.captured: list[CapturedPasses] = []
        self.reserved: dict[int, CapturedPasses] = {}
        self.views: list[GraphView] = []

    def derive_seed(self, batch: Batch) -> int:
        """Return the seed of a batch's dropout masks. It depends on neither the worker nor the last checkpoint."""
        return ((self._seed + 1) * SEED_STRIDE + batch.index) % 2**64

    def finish(self, on_warning: Callable[[str], object]) -> None:
        """Free the graphs after training, and warn if most batches could not use them."""
        while self.captured:
            self.captured.pop().release()
        if sum(view.eager_batches - view.replayed_batches for view in self.views) > 0:
            on_warning(
                "Most batches ran without CUDA graphs, because their shapes or non-tensor values differ from those of "
                "the first batch. Pad all batches to the same shape and keep only tensors in them, or pass "
                "cuda_graphs=False."
            )
        self.views.clear()


class GraphView(TracedGPUView):
    """A `TracedGPUView` that replays the passes of a batch like the captured one, and runs other batches eagerly.

    Args:
        graphs: The run's captured passes.
        shared: The state shared with the run's other views.
        replica: Replica whose weights the view reads.
        *args: Passed to `View`.
        **kwargs: Passed to `View`.

    Attributes:
        passes: The captured passes. If the view exists before the threads start, one of them sets this.
        replayed_batches: Number of batches that the view has replayed.
        eager_batches: Number of batches that it has run eagerly.
    """

    passes: CapturedPasses

    def __init__(self, graphs: GraphState, shared: GPUState, replica: Replica, *args: Any, **kwargs: Any) -> None:
        super().__init__(shared, replica, *args, **kwargs)
        self._graphs = graphs
        self._eager_loss = self._loss
        self._loss = self._compute_loss
        self._is_replaying = False
        self._is_wrapped = False
        self.replayed_batches = 0
        self.eager_batches = 0
        if passes := graphs.reserved.pop(threading.get_ident(), None):
            self.passes = passes
        graphs.views.append(self)

    def wrap(self, kind: Callable[..., Callable[[Any], Tensor]]) -> None:
        super().wrap(kind)
        self._is_wrapped = True

    def forward(self, batch: Batch) -> Tensor:
        self._is_replaying = get_signature(batch.data) == self.passes.signature
        self.replayed_batches += self._is_replaying
        self.eager_batches += not self._is_replaying
        self._prepare_launch()
        return super().forward(batch)

    def backward(self, loss: Any) -> None:
        self._prepare_launch()
        super().backward(loss)

    def _prepare_launch(self) -> None:
        if self._is_replaying:
            self.launch_lock.take()
        else:  # The model's code may wait for anything.
            self.launch_lock.leave()

    def _load(self, batch: Batch) -> Batch:
        return batch if self._is_replaying else super()._load(batch)  # The batch is on the GPU, and is only copied.

    def _prepare_module(self) -> None:
        if self._is_wrapped or not self._is_replaying:  # The graphs have their own gradients and stash.
            super()._prepare_module()

    def _compute_loss(self, module: nn.Module, data: Any) -> Tensor:
        if not self._is_replaying:
            return self._eager_loss(module, data)
        assert self.batch is not None
        for indices in self.passes.replay_forward(tensors(data), self._graphs.derive_seed(self.batch)):
            self.observer.on_layers_read(self, indices)
        return self._connect_to_autograd() if self._is_wrapped else self.passes.loss

    def _compute_gradients(self, loss: Any) -> None:
        if self._is_replaying and not self._is_wrapped:
            with self.pass_lock:
                remaining = self._hooks.deliver(self.passes.backward_graphs.replay())
            if remaining:
                self._on_remaining_gradients(remaining)
        else:
            super()._compute_gradients(loss)

    def _connect_to_autograd(self) -> Tensor:
        """Return a loss whose ``backward()`` replays the graphs. DistributedDataParallel relies on autograd's hooks."""
        graphs = self.passes.backward_graphs
        replay = graphs.replay()
        layers = [event for _, events in graphs.segments for event in events]
        loss = self.passes.loss
        for position, (index, grads) in enumerate(reversed(layers)):
            used = [leaf for leaf, grad in zip(self.leaves[index], grads) if grad is not None]
            loss = _ReplayLayer.apply(replay, position == 0, loss, *used)
        return loss


class _ReplayLayer(torch.autograd.Function):
    """An autograd node that passes the loss on. Its backward pass replays the graphs up to one layer's gradients."""

    @staticmethod
    def forward(ctx: Any, replay: Iterator[tuple[int, Grads]], is_last: bool, loss: Tensor, *leaves: Tensor) -> Tensor:
        ctx.replay = replay
        ctx.is_last = is_last
        return loss.detach()

    @staticmethod
    def backward(ctx: Any, loss_grad: Tensor) -> tuple[Tensor | None, ...]:
        _, grads = next(ctx.replay)
        if ctx.is_last:
            next(ctx.replay, None)  # Launches the kernels after the last layer.
        # Autograd would copy a gradient to which another reference exists.
        return None, None, loss_grad, *(grad.detach() for grad in grads if grad is not None)
