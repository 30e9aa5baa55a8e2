"""What is computed after what, on GPUs.

On a GPU work is only *launched*: it is put at the end of a stream, a queue of which the GPU takes what it can, and the
program goes on at once.  Work of one stream is done in order; between streams there is no order unless one waits for
the other, and such a wait stops no program.  Four rules keep ours in order, and everything else may overlap:

1. Each program has a stream of its own (`on_stream`).  It ends when the GPU has done all that it has launched.
2. Each view has one, too (`minilayup.runtime.gpu.view.GPUView`): a pass begins after what its program has launched before, and
   what the program launches next comes after the pass.
3. What one program hands to another (`Handed`) is used when it is computed, on the device where it is used.
4. Puts are launched on `SideStreams` of their worker, behind what it has launched so far; its next batch waits for
   them.

The rules are those of https://docs.pytorch.org/docs/stable/notes/cuda.html ("CUDA streams", "Stream semantics of
backward passes").  On the CPU nothing here does anything.
"""

from __future__ import annotations

import gc
import itertools
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import cache
from typing import Any

import torch
from torch import Tensor


def is_gpu(device: torch.device) -> bool:
    """Whether work on this device is launched on streams."""
    return device.type not in ("cpu", "mps", "meta")


def torch_of(device: torch.device) -> Any:
    """The part of torch that has a kind of GPU's streams and events, such as ``torch.cuda``."""
    return torch.get_device_module(device)


def name_of(device: str) -> str:
    """What torch calls the card, such as "NVIDIA H200"."""
    return str(torch_of(torch.device(device)).get_device_name(device))


@cache
def _stream(device: torch.device, number: int) -> torch.Stream:
    """The same streams for each run: a GPU's freed memory is used anew on its own stream only, and its libraries keep a
    workspace for each."""
    return torch_of(device).Stream(device)  # type: ignore[no-any-return]


class Streams:
    """Deals out the streams of one run: each is the caller's alone, until the next run begins."""

    def __init__(self) -> None:
        self._numbers = itertools.count()

    def new(self, device: torch.device) -> torch.Stream:
        """One more stream on a device."""
        return _stream(device, next(self._numbers))


def on_stream(body: Callable[[], None], stream: torch.Stream, devices: Sequence[torch.device]) -> Callable[[], None]:
    """A program's body, with a stream for what it launches outside of passes.  It returns when the GPUs are done."""

    def inside() -> None:
        gpu = torch_of(stream.device)
        stream.wait_stream(gpu.current_stream(stream.device))  # the weights and data are made there
        with gpu.stream(stream):
            body()
        synchronize(devices)

    return inside


class Handed:
    """Tensors (or None) that one program hands to others, who only read them."""

    def __init__(self, tensors: Sequence[Tensor | None]) -> None:
        self._tensors = tensors
        devices = dict.fromkeys(t.device for t in tensors if t is not None)
        self._computed = {d: torch_of(d).current_stream(d).record_event() for d in devices if is_gpu(d)}

    def take(self, device: torch.device | None) -> list[Any]:
        """The same tensors on a device (None: where they are), for work that the caller launches from now on."""
        for where, computed in self._computed.items():
            for place in dict.fromkeys((where, device or where)):  # a copy is launched where it comes from
                torch_of(place).current_stream(place).wait_event(computed)
        return [None if t is None else _taken(t, device or t.device) for t in self._tensors]


def _taken(tensor: Tensor, device: torch.device) -> Tensor:
    if is_gpu(tensor.device):  # its memory must not be used anew before the taker is done with it
        tensor.record_stream(torch_of(tensor.device).current_stream(tensor.device))
    return tensor.to(device)


class SideStreams:
    """The streams that each worker's puts are launched on, one for each GPU they touch.

    Usage: ``with sides(worker, mine.device, theirs.device): merge``.  On the CPU it does nothing.

    Args:
        streams: deals them out; None: they are new.
        in_order: all workers share them, and one puts at a time: merges are computed in the order in which their masses
            were counted.  A worker's next batch then waits also for what others have put before it.
    """

    def __init__(self, streams: Streams | None = None, in_order: bool = False) -> None:
        self._new = streams.new if streams is not None else lambda device: torch_of(device).Stream(device)
        self._sides: dict[int, dict[torch.device, torch.Stream]] = {}
        self._in_order = in_order
        self._turn: AbstractContextManager[Any] = threading.RLock() if in_order else nullcontext()

    def __call__(self, worker: int, *devices: torch.device) -> AbstractContextManager[object]:
        """Inside, work on these devices is launched on the worker's side streams; it is computed when what the caller
        has launched before is done.  Who copies from one device to the other does so on both side streams."""
        if not is_gpu(devices[0]):
            return nullcontext()
        return self._aside(worker, filter(is_gpu, dict.fromkeys(devices)))  # a replica elsewhere is on "meta"

    @contextmanager
    def _aside(self, worker: int, devices: Iterable[torch.device]) -> Iterator[None]:
        with ExitStack() as stack:
            stack.enter_context(self._turn)
            streams = self._sides.setdefault(0 if self._in_order else worker, {})
            for device in devices:
                side = streams.get(device) or streams.setdefault(device, self._new(device))
                side.wait_stream(torch_of(device).current_stream(device))
                stack.enter_context(torch_of(device).stream(side))
            yield

    def of(self, worker: int) -> list[torch.Stream]:
        """The worker's side streams, for `wait_for`."""
        return list(self._sides.get(0 if self._in_order else worker, {}).values())


def wait_for(streams: Iterable[torch.Stream], device: torch.device) -> None:
    """What the caller launches on a device from now on is computed after what these streams have now."""
    for stream in streams:
        torch_of(device).current_stream(device).wait_stream(stream)


def when_computed(device: torch.device) -> Callable[[], object]:
    """Waits, when it is called, for what the caller has launched until now on the device's current stream."""
    if not is_gpu(device):
        return lambda: None
    return torch_of(device).current_stream(device).record_event().synchronize  # type: ignore[no-any-return]


def synchronize(devices: Iterable[torch.device]) -> None:
    """Wait until everything that was launched on these devices is computed, puts included."""
    for device in dict.fromkeys(devices):
        if is_gpu(device):
            torch_of(device).synchronize(device)


def give_back(devices: Iterable[torch.device]) -> None:
    """Free what finished runs have held on GPUs, also for other programs: torch keeps it, and runs are cycles of
    objects, which live until somebody looks for them."""
    gpus = [device for device in dict.fromkeys(devices) if is_gpu(device)]
    if gpus:
        gc.collect()
        torch_of(gpus[0]).empty_cache()
