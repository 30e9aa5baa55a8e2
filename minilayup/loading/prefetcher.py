"""The choice of the batches to load ahead, for training and for evaluation."""

import math
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import closing
from functools import partial
from itertools import islice
from operator import itemgetter
from typing import Any

from ..data.sampler import Stream
from ..data.samples import Reader, Rows
from .processes import LoadingProcesses
from .responder import Request


class Prefetcher:
    """A reader of one dataset that keeps ``num_workers * prefetch_factor`` batches ahead.

    Args:
        start: Function that starts the dataset's loading processes.
    """

    def __init__(self, start: Callable[[], LoadingProcesses]) -> None:
        self.processes = processes = start()
        self._start = start
        self._is_expired = False
        self._depth = processes.options.num_workers * processes.options.prefetch_factor
        self._timeout = processes.options.timeout
        self._samplers: Sequence[Stream] = ()
        self._workers = 1
        self._is_forwarded = False
        self._lock = threading.RLock()
        self._pending: dict[tuple[int, int], Future[Any]] = {}  # By shard and position.
        self._next: dict[tuple[int, int, int], int] = {}  # The first position of a sequence that is not requested yet.

    def map(self, function: Reader, batches: Iterable[list[int]], seed_key: tuple[int, ...]) -> Iterator[Any]:
        """Yield ``function(rows, indices)`` for each batch of indices. ``seed_key`` determines its random numbers."""
        timeout = self._timeout if function is Rows._collate else 0.0
        answers: deque[Callable[..., Any]] = deque()
        for position, indices in enumerate(batches):
            answers.append(self.request(Request(function, indices, (*seed_key, position))))
            if len(answers) > self._depth:
                yield answers.popleft()(timeout=timeout)
        while answers:
            yield answers.popleft()(timeout=timeout)

    def request(self, request: Request, is_forwarded: bool = False) -> Callable[..., Any]:
        """Call `LoadingProcesses.submit`, and return the `LoadingProcesses.get` for its answer."""
        with self._lock:
            self.restart_if_expired()
            return partial(self.processes.get, self.processes.submit(request, is_forwarded))

    def expire(self) -> None:
        """Restart the processes before the next batch, unless they are persistent. The dataset may have changed."""
        self._is_expired = not self.processes.options.persistent_workers

    def follow(self, samplers: Sequence[Stream], workers: int, is_forwarded: bool) -> None:
        """Set the samplers for `take`, the number of workers that call it, and whether they are other processes."""
        self._is_forwarded = is_forwarded
        self._samplers = samplers
        self._workers = workers

    def load_first(self, batches: Iterable[tuple[int, int]]) -> None:
        """Have each process load one of these batches, given as (shard, position), unless training has begun."""
        self.restart_if_expired()
        if not self._next and not self._pending:
            self._load(list(islice(batches, self.processes.options.num_workers)))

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
            self.restart_if_expired()
            processes = self.processes
            future = self._pending.pop((shard, position), None) or self._submit(shard, position)
            # Concurrent threads arrive out of order, so a later position may have been taken already.
            first = max(self._next.get(sequence, 0), position + stride)
            for upcoming in range(first, position + (depth + 1) * stride, stride):
                if (shard, upcoming) not in self._pending:
                    self._pending[shard, upcoming] = self._submit(shard, upcoming)
                self._next[sequence] = upcoming + stride
        return processes.get(future, check, self._timeout)

    def close(self) -> None:
        """End the processes, and free the batches that were loaded ahead."""
        with closing(self.processes):
            self.processes.discard(self._pending.values())
        self._pending.clear()

    def restart_if_expired(self) -> None:
        """Restart the processes after `expire`, and wait until as many batches are ready as before."""
        with self._lock:
            if self._is_expired:
                upcoming = sorted(self._pending, key=itemgetter(1))
                ready = sum(future.done() for future in self._pending.values())
                self.processes.wait_until_idle()  # A training thread may have been waiting since before the pause.
                self.close()
                self.processes = self._start()
                self._is_expired = False
                self._load(upcoming[:ready])
                self._pending |= {key: self._submit(*key) for key in upcoming[ready:]}

    def _load(self, batches: list[tuple[int, int]]) -> None:
        self._pending = {key: self._submit(*key) for key in batches}
        for future in self._pending.values():
            self.processes.wait(future, timeout=self._timeout)

    def _submit(self, shard: int, position: int) -> Future[Any]:
        sampler = self._samplers[shard]
        request = Request(Rows._collate, sampler.rows(position).tolist(), seed_key=(sampler.seed, shard, position))
        return self.processes.submit(request, self._is_forwarded)
