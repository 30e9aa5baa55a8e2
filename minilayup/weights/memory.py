"""The allocator for the mutable state of a run: weights, optimizer state, versions, push-sum weights and counters.

A run allocates its buffers from one `Memory` during setup, always in the same order. A checkpoint is therefore the list
of buffers in that order, and processes that set up the same run on the same `SharedMemory` blocks find each buffer at
the same offset. Changing the order of allocations breaks existing checkpoints.
"""

import ctypes
import os
import sys
import threading
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from functools import cache
from itertools import repeat
from math import prod
from types import TracebackType
from typing import Any, cast
lazy import fcntl  # Available only on Linux and macOS.

import torch
from torch import Tensor

from ..core.replica import ALIGNMENT as ALIGNMENT
from ..errors import DataError
from .copying import address

CPU_CHUNK = 2**17  # Elements of a large layer to process at a time, so that temporaries stay in the CPU cache.
SPARSE_FROM = 128  # Number of workers from which tables with an entry per pair of workers are not stored in full.


class SparseCounters:
    """A fixed-length sequence of integers that stores only those that are not zero."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._values: dict[int, int] = {}

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[int]:
        return map(self._values.get, range(self._count), repeat(0))

    def __getitem__(self, index: int) -> int:
        return self._values.get(range(self._count)[index], 0)

    def __setitem__(self, index: int, value: int) -> None:
        index = range(self._count)[index]
        if value:
            self._values[index] = value
        else:
            self._values.pop(index, None)

    def total(self) -> int:
        """Return the sum, in time proportional to the number of stored values."""
        return sum(self._values.copy().values())  # Another thread may add a key.


class Memory:
    """An allocator of process-local buffers that records them for checkpoints.

    Attributes:
        fresh: Whether the caller must write the initial values of its buffers. False if another process has done so.
        buffers: All allocated tensors and lists of scalars, in allocation order.
        lock: Lock for counters that several threads increment.
        optional_from: Positions in ``buffers`` at which a checkpoint may end, see `begin_optional`.
    """

    fresh = True

    def __init__(self) -> None:
        self.buffers: list[Tensor | list[Any] | SparseCounters] = []
        self.lock: AbstractContextManager[Any] = threading.Lock()
        self.optional_from: list[int] = []
        self._skipped: set[int] = set()
        self._excluded: list[Any] = []

    def zeros(
        self, shape: Sequence[int], dtype: torch.dtype = torch.float32, device: str | torch.device = "cpu"
    ) -> Tensor:
        """Allocate a tensor of zeros. A tensor on the "meta" device has no data and is not recorded."""
        device = torch.device(device)
        if device.type == "meta":
            return torch.zeros(shape, dtype=dtype, device=device)
        buffer = self._tensor(tuple(shape), dtype, device)
        self.buffers.append(buffer)
        return buffer

    def zeros_like(self, tensor: Tensor) -> Tensor:
        """Allocate contiguous zeros with the shape, dtype and device of ``tensor``."""
        return self.zeros(tensor.shape, tensor.dtype, tensor.device)

    def clone(self, tensor: Tensor) -> Tensor:
        """Allocate a contiguous tensor whose initial values are those of ``tensor``."""
        buffer = self.zeros_like(tensor)
        if self.fresh:
            buffer.copy_(tensor.detach())
        return buffer

    def adopt(self, tensor: Tensor) -> Tensor:
        """Record an existing tensor, without copying it if possible. Use the returned tensor from then on."""
        if tensor.is_meta or not tensor.is_contiguous():
            return self.clone(tensor)
        self.buffers.append(tensor)
        return tensor

    def exclude_from_checkpoints[Buffer](self, buffer: Buffer) -> Buffer:
        """Remove the latest allocation from ``buffers``, and return it. Processes still share it."""
        if self.buffers and self.buffers[-1] is buffer:  # A "meta" tensor was never recorded.
            self._excluded.append(self.buffers.pop())
        return buffer

    def begin_optional(self) -> None:
        """Let checkpoints of earlier releases lack all buffers allocated from now on, which keep their values."""
        self.optional_from.append(len(self.buffers))

    def skip(self, count: int) -> None:
        """Keep the positions of ``count`` buffers that are no longer needed. `load` ignores their values."""
        for _ in range(count):
            self._skipped.add(len(self.buffers))
            self.buffers.append([])

    def integers(self, count: int) -> list[int]:
        """Allocate ``count`` integers, set to 0. Each needs a single writing thread or the protection of ``lock``."""
        return self._scalars(count, torch.int64)

    def counters(self, count: int) -> list[int] | SparseCounters:
        """Allocate like `integers`, for counters of which most stay 0 if there are many."""
        if count < SPARSE_FROM:
            return self.integers(count)
        buffer = SparseCounters(count)
        self.buffers.append(buffer)
        return buffer

    def floats(self, count: int) -> list[float]:
        """Allocate ``count`` float64 values, set to 0. Each needs a single writing thread."""
        return self._scalars(count, torch.float64)

    def _tensor(self, shape: tuple[int, ...], dtype: torch.dtype, device: torch.device) -> Tensor:
        return torch.zeros(shape, dtype=dtype, device=device)

    def _scalars(self, count: int, dtype: torch.dtype) -> list[Any]:
        buffer: list[Any] = [0 if dtype == torch.int64 else 0.0] * count  # Within one process, a list is fastest.
        self.buffers.append(buffer)
        return buffer

    def sizes(self) -> dict[str, int]:
        """Return the bytes per device that `SharedMemory` needs for the same buffers."""
        total: Counter[str] = Counter()
        for buffer in self.buffers + self._excluded:
            device = str(buffer.device) if isinstance(buffer, Tensor) else "cpu"
            size = buffer.nbytes if isinstance(buffer, Tensor) else 8 * len(buffer)
            total[device] += align(size)
        return total

    def save(self, known: Container[int] = ()) -> list[Any]:
        """Return CPU copies of all buffers, in allocation order.

        Args:
            known: Addresses (``data_ptr()``) of tensors to skip. Their entries are None.
        """
        saved: list[Any] = []
        for buffer in self.buffers:
            if not isinstance(buffer, Tensor):
                saved.append(list(buffer))
            elif address(buffer) in known:
                saved.append(None)
            else:
                saved.append(buffer.detach().to("cpu", copy=True))
        return saved

    def load(self, saved: list[Any]) -> None:
        """Copy the result of `save` back into the buffers. An entry of None leaves its buffer unchanged.

        Raises:
            DataError: If the saved buffers differ in number, shape or dtype.
        """
        saved = [None if index in self._skipped else values for index, values in enumerate(saved)]
        matches = [values is None or is_compatible(buffer, values) for buffer, values in zip(self.buffers, saved)]
        if len(saved) not in (len(self.buffers), *self.optional_from) or not all(matches):
            raise DataError(
                "The checkpoint does not match this model, worker count or optimizer. "
                "Resume with the settings that it was saved with."
            )

        for buffer, values in zip(self.buffers, saved):
            if values is None:
                continue
            if isinstance(buffer, Tensor):
                buffer.copy_(values)
            else:
                for k, value in enumerate(values):
                    buffer[k] = value


def is_compatible(buffer: Tensor | list[Any] | SparseCounters, saved: Any) -> bool:
    """Return whether a saved value has the type, shape and dtype to be loaded into ``buffer``."""
    if isinstance(buffer, Tensor):
        return isinstance(saved, Tensor) and saved.shape == buffer.shape and saved.dtype == buffer.dtype
    return isinstance(saved, list) and len(saved) == len(buffer)


def count_bytes(tensors: Iterable[Tensor | None]) -> int:
    """Return the total size of the tensors in bytes, skipping None entries."""
    return sum(tensor.nbytes for tensor in tensors if tensor is not None)


def align(size: int) -> int:
    """Round a size in bytes up to a multiple of `ALIGNMENT`."""
    return -(-size // ALIGNMENT) * ALIGNMENT


class SharedMemory(Memory):
    """An allocator that slices its buffers out of memory blocks shared between processes.

    Args:
        blocks: One uint8 tensor per device, sized by `Memory.sizes`. The CPU block is in shared memory. Each process
            opens a GPU block once, through CUDA IPC.
        lock: Path of the lock file that protects shared counters, see `FileLock`.
        fresh: True in the process that created the blocks.
    """

    def __init__(self, blocks: dict[str, Tensor], lock: str, fresh: bool) -> None:
        super().__init__()
        self.fresh = fresh
        self._blocks = blocks
        self._used = dict.fromkeys(blocks, 0)
        self.lock = FileLock(lock)

    def adopt(self, tensor: Tensor) -> Tensor:
        return self.clone(tensor)

    def counters(self, count: int) -> list[int]:
        return self.integers(count)

    def _tensor(self, shape: tuple[int, ...], dtype: torch.dtype, device: torch.device) -> Tensor:
        size = prod(shape) * dtype.itemsize
        start = self._used[str(device)]
        self._used[str(device)] = start + align(size)
        return self._blocks[str(device)][start : start + size].view(dtype).view(shape)

    def _scalars(self, count: int, dtype: torch.dtype) -> list[Any]:
        tensor = self._tensor((count,), dtype, torch.device("cpu"))
        # A memoryview can be indexed and summed like a list, and yields Python numbers rather than NumPy scalars.
        buffer = cast("list[Any]", tensor.numpy().data)
        self.buffers.append(buffer)
        return buffer


class FileLock:
    """A mutex across processes and their threads.

    Unlike a semaphore in shared memory, it is released by the kernel if the process that holds it is killed.
    """

    def __init__(self, path: str) -> None:
        self._lockf = fcntl.lockf
        self._exclusive = fcntl.LOCK_EX
        self._unlock = fcntl.LOCK_UN
        self._mutex = threading.Lock()  # A file lock belongs to the whole process, so it does not exclude threads.
        self._file = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)

    def __enter__(self) -> None:
        self._mutex.acquire()
        self._lockf(self._file, self._exclusive)

    def __exit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._lockf(self._file, self._unlock)
        self._mutex.release()

    def __del__(self) -> None:
        os.close(self._file)


@cache
def find_function(library: str | None, name: str) -> Callable[..., object]:
    """Return a C function that only saves memory, or a no-op where it does not exist."""
    function = getattr(ctypes.CDLL(library), name, None) if sys.platform == "linux" else None
    return function or (lambda *arguments: None)


def trim_heap() -> None:
    """Return freed memory to the system. glibc otherwise keeps it for the thread that allocated it."""
    find_function(None, "malloc_trim")(0)
