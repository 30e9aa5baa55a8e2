"""Additions to `minilayup.core.gpu`: reuse of streams, ordered gossip, and queries of devices and their memory."""

import gc
import itertools
import math
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache
from typing import Any

import torch
from torch import accelerator

from ...core import gpu as core
from ...core.gpu import TensorHandoff as TensorHandoff
from ...core.gpu import create_stream, get_current_stream
from ...core.gpu import is_gpu as is_gpu
from ...core.gpu import synchronize as synchronize
from ...errors import SetupError


def get_device_module(device: torch.device) -> Any:
    """Return the PyTorch module that provides a device's streams and events, such as ``torch.cuda``."""
    return torch.get_device_module(device)


def get_device_name(device: str) -> str:
    """Return a GPU's product name, such as "NVIDIA H200"."""
    return str(get_device_module(torch.device(device)).get_device_name(device))


def select_device(device: torch.device) -> None:
    """Make a GPU the calling thread's current device. Do nothing for other devices.

    A new thread starts on GPU 0. Leaving a stream context would switch back to it and create a CUDA context there.
    """
    if is_gpu(device):
        get_device_module(device).set_device(device)


def get_free_memory(device: torch.device) -> float:
    """Return the bytes of a device's memory that no process has reserved, or infinity if the backend cannot tell."""
    module = get_device_module(device)
    if device.type == "mps":
        return float(module.recommended_max_memory() - module.driver_allocated_memory())
    return float(module.mem_get_info(device)[0]) if hasattr(module, "mem_get_info") else math.inf


def check_arrival(received: torch.Tensor, expected: torch.Tensor, operation: str) -> None:
    """Raise `SetupError` unless a tensor that another GPU has sent equals ``expected``, which is on the CPU."""
    if not torch.equal(received, expected.to(received.device)):
        raise SetupError(
            f"{operation} deliver wrong values on this machine. Train on one GPU, or ask its administrator to check "
            "the driver and the IOMMU and PCIe ACS settings. `minilayup doctor --gpu` repeats the test."
        )


@cache
def _get_cached_stream(device: torch.device, index: int) -> torch.Stream:
    """Return a CUDA stream that successive runs reuse.

    New streams would waste memory: freed GPU memory is reused only on the stream that allocated it, and GPU libraries
    keep a workspace per stream.
    """
    return create_stream(device)


class Streams:
    """An allocator of CUDA streams for one run. Each stream belongs to its caller until the next run reuses it."""

    def __init__(self) -> None:
        # PyTorch has 32 streams per device and then repeats them, so successive runs must ask for the same indices.
        self._indices: dict[torch.device, Iterator[int]] = defaultdict(itertools.count)
        self._reserved: dict[tuple[int, torch.device], torch.Stream] = {}

    def new(self, device: torch.device) -> torch.Stream:
        """Return a CUDA stream on ``device`` that this run has not used yet."""
        reserved = self._reserved.pop((threading.get_ident(), device), None)
        return _get_cached_stream(device, next(self._indices[device])) if reserved is None else reserved

    def peek(self, device: torch.device) -> torch.Stream:
        """Return the CUDA stream that the calling thread's next call of `new` will return."""
        stream = self.new(device)
        self._reserved[threading.get_ident(), device] = stream
        return stream


def bind_to_stream(
    body: Callable[[], None], stream: torch.Stream, devices: Sequence[torch.device]
) -> Callable[[], None]:
    """Wrap a thread's function so that it launches GPU work on ``stream``, and then waits for ``devices``."""
    bound = core.bind_to_stream(body, stream)

    def run_and_synchronize() -> None:
        bound()
        synchronize(devices)  # The clock counts a thread as running until its GPU work has completed.

    return run_and_synchronize


class _StreamSwitch:
    """`minilayup.core.gpu.use_stream` with fewer calls, for gossip, which switches streams for every layer.

    The first stream must belong to the current GPU.
    """

    def __init__(self, streams: list[torch.Stream]) -> None:
        self._streams = streams
        self._previous: list[torch.Stream] = []

    def __enter__(self) -> None:
        for stream in self._streams:
            previous = accelerator.current_stream(stream.device_index)
            stream.wait_stream(previous)
            self._previous.append(previous)
        for stream in self._streams:
            accelerator.set_stream(stream)

    def __exit__(self, *_: object) -> None:
        for previous in reversed(self._previous):
            accelerator.set_stream(previous)  # This also selects the stream's GPU.


class PooledSideStreams(core.SideStreams):
    """`minilayup.core.gpu.SideStreams` that come from a run's stream allocator, and that workers can share.

    Example::

        with side_streams(worker, sender.device, receiver.device):
            ...  # merge a layer

    Args:
        streams: The run's stream allocator, or None to create new streams.
        in_order: Whether all workers share the side streams and send one at a time, so that merges run in the order in
            which their push-sum weights were counted. A worker's next batch then also waits for others' earlier sends.
    """

    def __init__(self, streams: Streams | None = None, in_order: bool = False) -> None:
        super().__init__()
        self._streams = streams
        self._in_order = in_order
        self._lock = threading.RLock()
        self._selected: dict[tuple[int, tuple[torch.device, ...]], list[torch.Stream]] = {}

    def __call__(self, worker: int, *devices: torch.device) -> AbstractContextManager[object]:
        """Return a context that launches work for ``devices`` on a worker's side streams. See `use`."""
        streams = self._selected.get((worker, devices))
        if streams and streams[0].device_index == accelerator.current_device_index():
            return _StreamSwitch(streams)
        if not is_gpu(devices[0]):
            return nullcontext()
        if self._in_order:
            return self._use_exclusively(*devices)
        if streams is None:
            with self.use(worker, *devices):  # Creates the streams. As torch.Stream objects, they have faster methods.
                self._selected[worker, devices] = list(map(get_current_stream, core.select_gpus(devices)))
        return self.use(worker, *devices)

    @contextmanager
    def _use_exclusively(self, *devices: torch.device) -> Iterator[None]:
        with self._lock, self.use(0, *devices):
            yield

    def get(self, worker: int) -> dict[torch.device, torch.Stream]:
        return self._by_worker[0 if self._in_order else worker]

    def of(self, worker: int) -> list[torch.Stream]:
        """Return the CUDA streams that a worker's gossip sends run on, to pass to `wait_for`."""
        return list(self.get(worker).values())

    def _create_stream(self, device: torch.device) -> torch.Stream:
        return create_stream(device) if self._streams is None else self._streams.new(device)


def wait_for(streams: Iterable[torch.Stream], device: torch.device) -> None:
    """Make the current CUDA stream of ``device`` wait for the work queued on ``streams``, without blocking the host."""
    for stream in streams:
        get_current_stream(device).wait_stream(stream)


def create_blocking_event(device: torch.device) -> Any:
    """Create an event that sleeps while it waits. A default one spins, which takes a core from the other threads."""
    return get_device_module(device).Event(**{} if device.type == "xpu" else {"blocking": True})  # XPU has no option.


def record_completion(device: torch.device) -> Any:
    """Return an event that completes with the work that is now queued on a GPU's current CUDA stream."""
    event = create_blocking_event(device)
    event.record(get_current_stream(device))
    return event


@contextmanager
def use_generator(device: torch.device, generator: torch.Generator) -> Iterator[None]:
    """Let the default generator of a GPU use the state of ``generator``, in all threads."""
    default = get_device_module(device).default_generators[device.index]
    previous = default.graphsafe_get_state()
    default.graphsafe_set_state(generator)
    try:
        yield
    finally:
        default.graphsafe_set_state(previous)


def release_gpu_memory(devices: Iterable[torch.device]) -> None:
    """Free the GPU memory of finished runs and empty PyTorch's cache, so that other processes can use it."""
    gpus = [device for device in devices if device.type != "cpu"]
    if gpus:
        synchronize(gpus)  # After an error, queued kernels may still use that memory.
        gc.collect()  # runs contain reference cycles
        get_device_module(gpus[0]).empty_cache()
