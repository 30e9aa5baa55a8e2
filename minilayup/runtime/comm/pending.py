"""What has begun and is waited for later: an all-reduce, or a message that another worker is to send.

Each is written twice: between programs of one process, and between the processes of a ``torch.distributed`` group.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Protocol

import torch
import torch.distributed as dist
import torch.distributed.nn  # before there is a group: it would keep the one that it finds, and its sockets, for ever
from torch import Tensor

from ...threads import Clock
from ..gpu.streams import Handed, is_gpu

if TYPE_CHECKING:
    from ...transport import Link


class Reduction(Protocol):
    """An all-reduce that has begun, and goes on in the background."""

    def wait(self) -> list[Tensor]:
        """The mean of each tensor over all workers, once it is there.  To be read only: all may have the same."""


class Delivery(Protocol):
    """A message that is to come from another worker."""

    def is_there(self) -> bool:
        """Whether `wait` would return at once."""

    def wait(self) -> list[Tensor]:
        """The tensors that the other one has sent."""


class SharedReduction:
    """An all-reduce between programs of one process."""

    def __init__(self, clock: Clock, workers: int) -> None:
        self._clock = clock
        self._brought: list[Handed | None] = [None] * workers
        self._devices: list[torch.device | None] = [None] * workers
        self._mean: Handed | None = None  # None in it where nobody has brought a tensor
        self._there = 0.0  # when the mean has come over the link

    def wait(self) -> list[Tensor]:
        """See `Reduction`."""
        with self._clock.lock:
            while self._mean is None:
                self._clock.block(self)
        if (left := self._there - self._clock.now()) > 0:
            self._clock.sleep(left)
        return self._mean.take(self._devices[self._clock.program.worker])

    def bring(self, worker: int, tensors: Sequence[Tensor | None], link: Link | None) -> bool:
        """One more worker joins; whether it is the last, which takes the mean.  The caller holds the clock's lock."""
        self._brought[worker] = Handed(tensors)
        here = self._devices[worker] = next((t.device for t in tensors if t is not None), None)
        if any(brought is None for brought in self._brought):
            return False
        all_brought = [brought.take(here) for brought in self._brought if brought is not None]
        mean: list[Any] = []
        for column in zip(*all_brought, strict=True):  # in the workers' order, whoever came first
            there = [t for t in column if t is not None]
            mean.append(sum(there[1:], there[0]) / len(column) if there else None)
        if link is not None:
            self._there = self._clock.now() + link.all_reduce_time(size_of(mean), len(all_brought))
        self._mean = Handed(mean)
        self._clock.wake(self)
        return True


class SharedDelivery:
    """A message between programs of one process.

    Args:
        way: (from, to); who puts something into the box calls ``clock.wake(way)``.
        device: where the receiver wants it.
        box: all messages on this way, and when each is there.
    """

    def __init__(
        self, clock: Clock, way: tuple[int, int], box: deque[tuple[float, Handed]], device: torch.device
    ) -> None:
        self._clock, self._way, self._box, self._device = clock, way, box, device

    def is_there(self) -> bool:
        """See `Delivery`."""
        return bool(self._box) and self._box[0][0] <= self._clock.now()

    def wait(self) -> list[Tensor]:
        """See `Delivery`."""
        with self._clock.lock:
            while not self._box:
                self._clock.block(self._way)
            at, message = self._box.popleft()
        if (left := at - self._clock.now()) > 0:
            self._clock.sleep(left)
        return message.take(self._device)


class GroupReduction:
    """An all-reduce between the processes of a ``torch.distributed`` group: on GPUs, or on the CPU with copies."""

    def __init__(self, tensors: Sequence[Tensor], workers: int) -> None:
        self._tensors, self._workers = tensors, workers
        kinds = dict.fromkeys(t.dtype for t in tensors)
        flats = {kind: torch.cat([t.flatten() for t in tensors if t.dtype == kind]) for kind in kinds}
        self._flats = {kind: flat if serves(flat.device) else flat.cpu() for kind, flat in flats.items()}
        self._works = [dist.all_reduce(flat, async_op=True) for flat in self._flats.values()]

    def wait(self) -> list[Tensor]:
        """See `Reduction`."""
        for work in self._works:
            work.wait()
        parts = {}
        for kind, flat in self._flats.items():
            flat /= self._workers
            parts[kind] = iter(flat.split([t.numel() for t in self._tensors if t.dtype == kind]))
        return [next(parts[t.dtype]).view(t.shape).to(t.device) for t in self._tensors]


def serves(device: torch.device) -> bool:
    """Whether the ``torch.distributed`` group has a backend for tensors on this device.

    gloo is one for the CPU: with a GPU's tensors it can do some things and not others.
    """
    if device.type == "cpu":
        return True
    backends = dict(pair.split(":") for pair in dist.get_backend_config().split(","))
    return backends.get(device.type, "gloo") != "gloo"


def backend(device: torch.device, a_gpu_each: bool) -> str:
    """What a group talks through: gloo; between GPUs what torch has for them (NCCL), unless processes share one, which
    NCCL refuses."""
    if not is_gpu(device) or not a_gpu_each:
        return "gloo"
    own = dist.get_default_backend_for_device(device)
    return f"cpu:gloo,{device.type}:{own}" if dist.is_backend_available(own) else "gloo"


class GroupDelivery:
    """A message between the processes of a ``torch.distributed`` group, laid out like ``tensors``."""

    def __init__(self, source: int, tensors: Sequence[Tensor]) -> None:
        self._tensors = tensors
        # On the CPU, so that gloo carries it: over NCCL, two that send to each other at once would wait for ever.
        self._bytes = torch.zeros(size_of(tensors) + 1, dtype=torch.uint8)
        self._work = dist.irecv(self._bytes, source)

    def is_there(self) -> bool:
        """See `Delivery`."""
        return bool(self._bytes[-1])  # gloo does not say it before one waits

    def wait(self) -> list[Tensor]:
        """See `Delivery`."""
        assert self._work is not None
        self._work.wait()
        parts = self._bytes[:-1].split([t.nbytes for t in self._tensors])
        return [part.view(t.dtype).view(t.shape).to(t.device) for part, t in zip(parts, self._tensors)]


def size_of(tensors: Sequence[Tensor | None]) -> int:
    """Bytes of all that are there."""
    return sum(t.nbytes for t in tensors if t is not None)
