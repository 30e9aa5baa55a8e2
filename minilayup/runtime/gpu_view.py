"""A `View` that launches its passes asynchronously on a GPU, ordered as `minilayup.core.gpu` describes."""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import replace
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from ..core import gpu as core
from .gpu.streams import SideStreams, Streams, get_device_module, record_completion
from .scheduling.budget import Batch
from .view import View


class Launches:
    """Per-thread queues of launched batches whose losses have not been read from the GPU yet.

    Reading a loss blocks the host. To keep the GPU busy, a thread reads a batch's loss only after it has launched the
    next batch.
    """

    def __init__(self) -> None:
        self._pending: dict[int, deque[tuple[GPUView, Batch, Callable[[], float]]]] = defaultdict(deque)

    def add(self, view: GPUView, batch: Batch, loss: Callable[[], float]) -> None:
        """Queue a batch that was launched on the GPU, and report the loss of the thread's previous batch.

        Args:
            view: The view that launched the forward and backward passes.
            batch: The launched batch.
            loss: A function that waits for both passes and returns the loss.
        """
        thread_index = view.program.index
        pending = self._pending[thread_index]
        pending.append((view, batch, loss))
        if len(pending) > 1:
            self._report_oldest(thread_index)

    def finish(self, program: int) -> None:
        """Read a thread's pending losses from the GPU and report them. ``program`` is the thread's index."""
        while self._pending[program]:
            self._report_oldest(program)

    def _report_oldest(self, thread_index: int) -> None:
        view, batch, read_loss = self._pending[thread_index].popleft()
        view.observer.on_loss(view, batch, read_loss())


class GPUState:
    """The CUDA streams and pending losses that all `GPUView` objects of a run share.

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
        self.side_streams = SideStreams(self.streams, in_order)
        self.views: WeakKeyDictionary[View, None] = WeakKeyDictionary()


class GPUView(core.GPUView, View):
    """A `View` on a GPU: `minilayup.core.gpu.GPUView` runs its passes, and `Launches` reads its losses later.

    Args:
        shared: The state shared with the run's other views.
        *args: Passed to `View`.
        **kwargs: Passed to `View`.

    Attributes:
        stream: The stream of the passes.
        has_loss: Whether the forward pass returns a loss to report, rather than the activations of a model block.
    """

    def __init__(self, shared: GPUState, *args: Any, **kwargs: Any) -> None:
        device = (args[0] if args else kwargs["replica"]).device
        super().__init__(shared.streams.new(device), shared.side_streams, *args, **kwargs)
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
            record_completion(self.device)()
        return time.perf_counter()

    def _load(self, batch: Batch) -> Batch:
        return replace(batch, data=super()._load(batch.data))

    def _finish_batch(self) -> None:
        assert self.batch is not None
        if self.has_loss:
            self._shared.launches.add(self, self.batch, self._copy_loss_to_host())
        super()._finish_batch()

    def _copy_loss_to_host(self) -> Callable[[], float]:
        """Start copying the batch's loss from the GPU, and return a function that waits for the value."""
        # A copy to pinned memory does not block, so the thread can launch the next batch in the meantime.
        copies = [torch.empty_like(loss, device="cpu", pin_memory=True) for loss in self._losses]
        for copy, loss in zip(copies, self._losses):
            copy.copy_(loss, non_blocking=True)
        wait_for_copies = record_completion(self.device)

        def read_loss() -> float:
            wait_for_copies()
            return sum(copy.item() for copy in copies) / len(copies)

        return read_loss
