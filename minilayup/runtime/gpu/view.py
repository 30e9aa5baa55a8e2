"""A `View` that launches its passes asynchronously on a GPU, ordered as `minilayup.runtime.gpu.streams` describes."""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from ...data.batches import map_tensors
from ..budget import Batch
from ..view import View
from .streams import SideStreams, Streams, get_device_module, record_completion, synchronize, wait_for

__all__ = ["GPU", "GPUView", "Launches", "SideStreams", "synchronize"]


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


class GPUView(View):
    """A `View` that runs its forward and backward passes on its own CUDA stream.

    Args:
        shared: The state shared with the run's other views.
        *args: Passed to `View`.
        **kwargs: Passed to `View`.

    Attributes:
        stream: The stream of the passes.
        has_loss: Whether the forward pass returns a loss to report, rather than the activations of a model block.
    """

    def __init__(self, shared: GPUState, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.device = self.replica.device
        self.stream = shared.streams.new(self.device)
        self._device_module = get_device_module(self.device)
        self._shared = shared
        self.has_loss = True

    @contextmanager
    def computing(self) -> Iterator[None]:
        """Launch the enclosed GPU work on the `View`'s CUDA stream.

        That stream first waits for the work queued on the calling thread's stream. On exit, the thread's stream waits
        for the enclosed work.
        """
        thread_stream = self._device_module.current_stream(self.device)
        self.stream.wait_stream(thread_stream)
        # Backward operations and hooks run on their forward operation's stream, but gradients are safe to use without
        # synchronization only in the stream context that called backward(). With multithreading enabled, a single
        # autograd thread per GPU would launch all backward passes one after another.
        with self._device_module.stream(self.stream), torch.autograd.set_multithreading_enabled(False):
            yield
        thread_stream.wait_stream(self.stream)

    def wrap(self, kind: Callable[..., Callable[[Any], Tensor]]) -> None:
        with self.computing():  # DDP keeps the AccumulateGrad nodes, which are tied to the stream that created them
            super().wrap(kind)

    def forward(self, batch: Batch) -> Tensor:
        with self.computing():
            wait_for(self._shared.side_streams.of(self.replica.worker), self.device)
            return super().forward(replace(batch, data=map_tensors(self._to_device, batch.data)))

    def backward(self, loss: Any) -> None:
        with self.computing():
            super().backward(loss)

    def report_loss(self, batch: Batch) -> None:
        """Skip reporting the loss, because reading it now would block on the GPU. `Launches` reports it later."""

    def seconds(self) -> float:
        """Wait for the `View`'s CUDA stream and return the wall-clock time. CPU time would not reflect GPU work."""
        self.stream.synchronize()
        return time.perf_counter()

    def _to_device(self, tensor: Tensor) -> Tensor:
        tensor = tensor.to(self.device)
        tensor.record_stream(self.stream)  # the allocator must not reuse the memory while this stream needs it
        return tensor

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


GPU = GPUView  # the name that notebooks of earlier releases use
