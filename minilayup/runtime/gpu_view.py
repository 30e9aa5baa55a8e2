"""A `View` that launches its passes asynchronously on a GPU, ordered as `minilayup.core.gpu` describes."""

import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from ..core import gpu as core
from ..weights.replica import Replica
from .gpu.streams import PooledSideStreams, Streams, get_device_module, record_completion
from .scheduling.budget import Batch
from .view import View


class Launches:
    """The latest launched batch of each thread, whose loss has not been read from the GPU yet.

    Reading a loss blocks the host. To keep the GPU busy, a thread reads a batch's loss only after it has launched the
    next batch.
    """

    def __init__(self) -> None:
        self._reports: dict[int, Callable[[], None]] = {}  # By thread index.

    def add(self, view: TracedGPUView, batch: Batch, loss: Callable[[], float]) -> None:
        """Queue a batch that was launched on the GPU, and report the loss of the thread's previous batch.

        Args:
            view: The view that launched the forward and backward passes.
            batch: The launched batch.
            loss: A function that waits for both passes and returns the loss.
        """
        self.finish(view.program.index)
        self._reports[view.program.index] = lambda: view.observer.on_loss(view, batch, loss())

    def finish(self, program: int) -> None:
        """Read a thread's pending loss, if any, from the GPU and report it. ``program`` is the thread's index."""
        if report := self._reports.pop(program, None):
            report()


class GPUState:
    """The CUDA streams and pending losses that all `TracedGPUView` objects of a run share.

    Args:
        in_order: Whether gossip sends must run in the order in which they were launched.

    Attributes:
        streams: The stream allocator.
        launches: Batches whose losses have not been read yet.
        side_streams: The streams for gossip sends. A batch starts after the previous batch's sends have completed.
        views: The run's views, as keys in the order of their creation.
    """

    def __init__(self, in_order: bool = False) -> None:
        self.streams = Streams()
        self.launches = Launches()
        self.side_streams = PooledSideStreams(self.streams, in_order)
        self.views: WeakKeyDictionary[View, None] = WeakKeyDictionary()


class TracedGPUView(core.GPUView, View):
    """A `View` on a GPU: `minilayup.core.gpu.GPUView` runs its passes, and `Launches` reads its losses later.

    Args:
        shared: The state shared with the run's other views.
        replica: Replica whose weights the view reads.
        *args: Passed to `View`.
        **kwargs: Passed to `View`.

    Attributes:
        stream: The stream of the passes.
        has_loss: Whether the forward pass returns a loss to report, rather than the activations of a model block.
    """

    def __init__(self, shared: GPUState, replica: Replica, *args: Any, **kwargs: Any) -> None:
        super().__init__(shared.streams.new(replica.device), shared.side_streams, replica, *args, **kwargs)
        self._shared = shared
        self.has_loss = True

    def wrap(self, kind: Callable[..., Callable[[Any], Tensor]]) -> None:
        with self.computing():  # DDP keeps the AccumulateGrad nodes, which are tied to the stream that created them
            super().wrap(kind)

    def report_loss(self, batch: Batch) -> None:
        """Skip reporting the loss, because reading it now would block on the GPU. `Launches` reports it later."""

    def seconds(self) -> float:
        """Wait for the `View`'s CUDA stream and return the wall-clock time. CPU time would not reflect GPU work."""
        with get_device_module(self.device).stream(self.stream):
            self.launch_lock.wait_for(record_completion(self.device))
        return time.perf_counter()

    def _load(self, batch: Batch) -> Batch:
        return replace(batch, data=super()._load(batch.data))

    def _finish_batch(self) -> None:
        assert self.batch is not None
        if self.has_loss:
            self._shared.launches.add(self, self.batch, self._copy_loss_to_host())
        super()._finish_batch()
        self.launch_lock.end_batch()

    def _copy_loss_to_host(self) -> Callable[[], float]:
        """Start copying the batch's loss from the GPU, and return a function that waits for the value."""
        # A copy to pinned memory does not block, so the thread can launch the next batch in the meantime.
        copies = [torch.empty_like(loss, device="cpu", pin_memory=True) for loss in self._losses]
        for copy, loss in zip(copies, self._losses):
            copy.copy_(loss, non_blocking=True)
        copied = record_completion(self.device)

        def read_loss() -> float:
            self.launch_lock.wait_for(copied)
            return sum(copy.item() for copy in copies) / len(copies)

        return read_loss
