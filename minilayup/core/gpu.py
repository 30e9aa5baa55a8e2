"""Ordering of GPU work with CUDA streams. Training on the CPU uses no streams.

A thread only *launches* GPU work: it appends a kernel to its current stream on that GPU and continues immediately.
Kernels on one stream run in order. Different streams are unordered unless one waits for the other, and such a wait does
not hold up the thread. Four rules order the work of a run, and everything else may overlap:

1. Each thread has its own stream (`bind_to_stream`), so that the workers do not queue behind each other.
2. Each view has its own stream too (`GPUView`), because autograd runs a backward pass on the stream of its forward
   pass, even if another thread starts it, as in PD-ASGD. Before a pass, the view's stream waits for the thread's
   stream, and after the pass, the thread's stream waits for the view's.
3. A tensor from another thread is used only after it has been computed (`TensorHandoff`).
4. Gossip runs on the sender's `SideStreams`, after the layer's update and during the rest of the backward pass. The
   sender's next batch waits for it. The peer's streams never do, so the peer sees the new weights whenever they land.

A thread itself waits for the GPU only before each batch, until its streams are idle. In ``all_reduce`` and
``Queue.get``, it waits only until other threads have launched their work. The rules follow "CUDA streams" in
https://docs.pytorch.org/docs/stable/notes/cuda.html.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache
from typing import Any

import torch
from torch import Stream, Tensor, accelerator

from .batches import map_tensors
from .threads import ThreadFunction
from .view import View


@cache
def is_gpu(device: torch.device) -> bool:
    """Return whether a device runs its work on streams, as CUDA does. Apple's "mps" does not count."""
    return device.type not in ("cpu", "mps", "meta")


def select_gpus(devices: Iterable[torch.device]) -> Iterator[torch.device]:
    """Return the distinct GPUs among ``devices``."""
    return filter(is_gpu, dict.fromkeys(devices))


def create_stream(device: torch.device) -> Stream:
    """Create a stream on a GPU, such as a ``torch.cuda.Stream``."""
    return torch.get_device_module(device).Stream(device)  # type: ignore[no-any-return]


def get_current_stream(device: torch.device) -> Any:
    """Return the stream on which the calling thread launches work for a GPU."""
    return accelerator.current_stream(device.index)


@contextmanager
def use_stream(stream: Stream, *others: Stream) -> Iterator[None]:
    """Make each stream the current one of its GPU, after the work of the stream that it replaces."""
    # This runs for every pass, so it uses torch.accelerator, which is faster than torch.cuda and keeps the GIL.
    to_restore = []
    with accelerator.device_index(stream.device_index):  # Restores the current GPU, which set_stream() changes.
        try:
            for new in (stream, *others):
                previous = accelerator.current_stream(new.device_index)
                to_restore.append(previous)
                accelerator.set_stream(new)
                current = accelerator.current_stream(new.device_index)  # The same stream, as a torch.Stream.
                current.wait_stream(previous)
            yield
        finally:
            for previous in reversed(to_restore):
                accelerator.set_stream(previous)


def synchronize(devices: Iterable[torch.device]) -> None:
    """Wait until the work of all streams on ``devices`` has completed."""
    for device in select_gpus(devices):
        torch.get_device_module(device).synchronize(device)


def bind_to_stream(function: ThreadFunction, stream: Stream) -> ThreadFunction:
    """Wrap a thread's function so that it launches its GPU work on ``stream`` (rule 1)."""
    return use_stream(stream)(function)  # A context manager from contextlib is also a decorator.


class GPUView(View):
    """A `View` that runs its passes on ``stream`` (rule 2). The remaining arguments are those of `View`."""

    def __init__(self, stream: Stream, side_streams: SideStreams, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.stream = stream
        self.device = stream.device
        self._side_streams = side_streams

    @contextmanager
    def computing(self) -> Iterator[None]:
        """Launch the enclosed work on the view's stream, and then make the thread's stream wait for it."""
        # By default, a single autograd thread per GPU would run all backward passes and their hooks, one at a time.
        # Without multithreading, each runs in the thread that has started it.
        with use_stream(self.stream), torch.autograd.set_multithreading_enabled(False):
            yield
        get_current_stream(self.device).wait_stream(self.stream)

    def forward(self, batch: Any) -> Tensor:
        with self.computing():
            side_streams = self._side_streams.get(self.replica.worker)
            for side_stream in list(side_streams.values()):  # Another thread of the worker may add one.
                self.stream.wait_stream(side_stream)  # The previous batch's gossip (rule 4).
            return super().forward(self._load(batch))

    def backward(self, loss: Tensor) -> None:
        with self.computing():
            super().backward(loss)

    def _load(self, batch: Any) -> Any:
        return map_tensors(self._to_device, batch)

    def _to_device(self, tensor: Tensor) -> Tensor:
        tensor = tensor.to(self.device)
        _keep_memory(tensor)  # Another thread may have loaded the batch.
        return tensor


class TensorHandoff:
    """Read-only tensors that one thread passes to others (rule 3).

    An event is a marker in a stream. It completes after the work before it, and another stream can wait for it.
    """

    def __init__(self, tensors: Sequence[Tensor | None]) -> None:
        self._tensors = tensors
        devices = [tensor.device for tensor in tensors if tensor is not None]
        self._events = {device: get_current_stream(device).record_event() for device in select_gpus(devices)}

    def take(self, device: torch.device | None) -> list[Any]:
        """Return the tensors on ``device``, safe to use on the caller's stream. With None, they are not moved."""
        for source, event in self._events.items():
            get_current_stream(source).wait_event(event)  # A copy to another GPU makes that GPU wait too.
        for tensor in self._tensors:
            if tensor is not None:
                _keep_memory(tensor)
        return [None if tensor is None else tensor.to(device) for tensor in self._tensors]


def _keep_memory(tensor: Tensor) -> None:
    """Keep PyTorch from reusing the memory of a freed tensor until the caller's stream is done with it."""
    if is_gpu(tensor.device):
        tensor.record_stream(get_current_stream(tensor.device))


class SideStreams:
    """The streams that gossip runs on (rule 4): one for each sending worker on each GPU."""

    def __init__(self) -> None:
        self._by_worker: dict[int, dict[torch.device, Stream]] = defaultdict(dict)

    def get(self, worker: int) -> dict[torch.device, Stream]:
        """Return a worker's side streams by GPU."""
        return self._by_worker[worker]

    def use(self, worker: int, *devices: torch.device) -> AbstractContextManager[None]:
        """Launch the enclosed work for ``devices`` on a worker's side streams, after the caller's earlier work.

        The side stream on the peer's GPU does not wait for the peer's training. A copy between two GPUs waits for the
        current streams of both, so an exchange runs in order: send the weights, merge them, and copy the reply back.
        """
        streams = self.get(worker)
        selected = []
        for device in select_gpus(devices):
            if device not in streams:
                streams[device] = self._create_stream(device)
            selected.append(streams[device])
        return use_stream(*selected) if selected else nullcontext()

    def _create_stream(self, device: torch.device) -> Stream:
        return create_stream(device)
