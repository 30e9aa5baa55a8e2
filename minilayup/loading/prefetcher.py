"""The choice of the batches to load ahead, for training and for evaluation."""

import math
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from itertools import islice
from typing import Any

from ..data.sampler import Stream
from ..data.samples import Reader, Rows
from .processes import LoadingProcesses
from .responder import Request


class Prefetcher:
    """A reader of one dataset that keeps ``num_workers * prefetch_factor`` batches ahead.

    Args:
        processes: The dataset's loading processes.
    """

    def __init__(self, processes: LoadingProcesses) -> None:
        self.processes = processes
        self._depth = processes.options.num_workers * processes.options.prefetch_factor
        self._timeout = processes.options.timeout
        self._samplers: Sequence[Stream] = ()
        self._workers = 1
        self._is_forwarded = False
        self._lock = threading.Lock()
        self._pending: dict[tuple[int, int], Future[Any]] = {}  # By shard and position.
        self._next: dict[tuple[int, int, int], int] = {}  # The first position of a sequence that is not requested yet.

    def map(self, function: Reader, batches: Iterable[list[int]], seed_key: tuple[int, ...]) -> Iterator[Any]:
        """Yield ``function(rows, indices)`` for each batch of indices. ``seed_key`` determines its random numbers."""
        timeout = self._timeout if function is Rows._collate else 0.0
        futures: deque[Future[Any]] = deque()
        for position, indices in enumerate(batches):
            futures.append(self.processes.submit(Request(function, indices, (*seed_key, position))))
            if len(futures) > self._depth:
                yield self.processes.get(futures.popleft(), timeout=timeout)
        while futures:
            yield self.processes.get(futures.popleft(), timeout=timeout)

    def follow(self, samplers: Sequence[Stream], workers: int, is_forwarded: bool) -> None:
        """Set the samplers for `take`, the number of workers that call it, and whether they are other processes."""
        self._is_forwarded = is_forwarded
        self._samplers = samplers
        self._workers = workers

    def load_first(self, batches: Iterable[tuple[int, int]]) -> None:
        """Have each process load one of these batches, given as (shard, position), unless training has begun."""
        if not self._next and not self._pending:
            for key in islice(batches, self.processes.options.num_workers):
                self._pending[key] = self._submit(*key)
            for future in self._pending.values():
                self.processes.wait(future, timeout=self._timeout)

    def take(self, shard: int, position: int, stride: int, check: Callable[[], None]) -> Any:
        """Return a training batch, and start to load those that follow it.

        Args:
            shard: Index of the sampler.
            position: Index of the batch in that sampler's order.
            stride: Distance to the next position that the caller's sequence of batches will need.
            check: Function that is called while waiting, and may raise to give up.
        """
        is_shared = len(self._samplers) == 1 and stride == 1  # All workers take turns on one sequence.
        depth = self._depth if is_shared else math.ceil(self._depth / self._workers)
        sequence = (shard, stride, position % stride)
        with self._lock:
            future = self._pending.pop((shard, position), None) or self._submit(shard, position)
            # Concurrent threads arrive out of order, so a later position may have been taken already.
            first = max(self._next.get(sequence, 0), position + stride)
            for upcoming in range(first, position + (depth + 1) * stride, stride):
                if (shard, upcoming) not in self._pending:
                    self._pending[shard, upcoming] = self._submit(shard, upcoming)
                self._next[sequence] = upcoming + stride
        return self.processes.get(future, check, self._timeout)

    def clear(self) -> None:
        """Free the batches that were loaded ahead."""
        self._pending.clear()

    def _submit(self, shard: int, position: int) -> Future[Any]:
        sampler = self._samplers[shard]
        request = Request(Rows._collate, sampler.rows(position).tolist(), seed_key=(sampler.seed, shard, position))
        return self.processes.submit(request, self._is_forwarded)
