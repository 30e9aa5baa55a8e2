"""``minilayup.device`` of release 9e1a84e. `GPUView` and `minilayup.runtime.gpu.formats` have replaced its classes."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor

from ..data.batches import map_tensors
from ..runtime.gpu.formats import autocasting, to_channels_last
from ..runtime.gpu.streams import get_device_module, is_gpu


class Place:
    """The device, precision and memory format of a `View`, on a device that computes synchronously.

    Attributes:
        late: Whether a pass may still be running after the call that launched it has returned.
    """

    late = False

    def __init__(self, device: torch.device, autocast: str | None = None, channels_last: bool = False) -> None:
        self.device = device
        self._autocast = autocast
        self._channels_last = channels_last

    def computing(self) -> AbstractContextManager[object]:
        """Return the context in which to run a forward or backward pass."""
        return nullcontext()

    def wait(self, streams: Iterable[Any] = ()) -> None:
        """Order later work after the default stream and ``streams``. The CPU has no streams to wait for."""

    def autocast(self) -> AbstractContextManager[object]:
        """Return the autocast context for the forward pass and the loss."""
        return autocasting(self.device, self._autocast)

    def arrange(self, data: Any) -> Any:
        """Convert a batch to the `View`'s memory format."""
        return map_tensors(to_channels_last, data) if self._channels_last else data

    def seconds(self) -> float:
        """Return the calling thread's CPU time, for timing a pass."""
        return time.thread_time()


class GPU(Place):
    """A `Place` on a GPU, with its own CUDA stream."""

    late = True

    def __init__(self, device: torch.device, autocast: str | None = None, channels_last: bool = False) -> None:
        super().__init__(device, autocast, channels_last)
        self._backend = get_device_module(device)
        self.stream = self._backend.Stream(device)

    @contextmanager
    def computing(self) -> Iterator[None]:
        # With multithreading, one autograd thread per GPU would launch all backward passes one after another.
        with self._backend.stream(self.stream), torch.autograd.set_multithreading_enabled(False):
            yield

    def wait(self, streams: Iterable[Any] = ()) -> None:
        for stream in (self._backend.default_stream(self.device), *streams):
            self.stream.wait_stream(stream)

    def arrange(self, data: Any) -> Any:
        return super().arrange(map_tensors(self._record_stream, data))

    def _record_stream(self, tensor: Tensor) -> Tensor:
        if is_gpu(tensor.device):
            tensor.record_stream(self.stream)  # The allocator must not reuse the memory while this stream needs it.
        return tensor

    def seconds(self) -> float:
        """Wait for the CUDA stream and return the wall-clock time."""
        self.stream.synchronize()
        return time.perf_counter()


def place(device: torch.device, autocast: str | None = None, channels_last: bool = False) -> Place:
    """Create the `Place` for a new `View` on ``device``."""
    return (GPU if is_gpu(device) else Place)(device, autocast, channels_last)
