"""A queue and a barrier between training threads, built on ``block`` and ``wake`` so that they work on both clocks."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Iterator
from contextlib import AbstractContextManager
from typing import Generic, Protocol, TypeVar

Item = TypeVar("Item")


class Scheduler(Protocol):
    """The part of `minilayup.runtime.threads.Clock` that queues and barriers need to suspend and resume threads."""

    lock: AbstractContextManager[object]
    stopped: bool

    @property
    def program(self) -> Hashable: ...

    def block(self, key: object) -> None: ...

    def wake(self, key: object) -> None: ...


class Queue(Generic[Item]):
    """An unbounded FIFO queue. Iteration ends when every producer has closed the queue and it is empty."""

    def __init__(self, clock: Scheduler, producers: int) -> None:
        self._clock = clock
        self._producers = producers
        self._items: deque[Item] = deque()

    def put(self, item: Item) -> None:
        """Append an item without blocking.

        The queue needs no size limit, because training methods limit the batches in flight with a fixed pool of `View`
        objects.
        """
        with self._clock.lock:
            self._items.append(item)
            self._clock.wake(self)

    def __len__(self) -> int:
        """Return the number of queued items."""
        return len(self._items)

    def get(self) -> Item:
        """Remove and return the oldest item, blocking until there is one.

        Raises:
            EOFError: If the queue is closed and empty.
        """
        with self._clock.lock:
            while not self._items:
                if self._producers == 0:
                    raise EOFError("The queue is closed and empty.")
                self._clock.block(self)
            return self._items.popleft()

    def close(self) -> None:
        """Signal that one producer has put its last item."""
        with self._clock.lock:
            self._producers -= 1
            self._clock.wake(self)

    def __iter__(self) -> Iterator[Item]:
        while True:
            try:
                yield self.get()
            except EOFError:
                return


class Barrier:
    """A reusable barrier. A thread that ends after using the barrier no longer counts as a party."""

    def __init__(self, clock: Scheduler, parties: int) -> None:
        self._clock = clock
        self._parties = parties
        self._members: set[Hashable] = set()
        self._arrived = 0
        self._generation = 0
        self._action: Callable[[], None] = lambda: None

    def wait(self, action: Callable[[], None] = lambda: None) -> None:
        """Wait for all parties. The last thread to arrive runs ``action`` before any thread continues."""
        with self._clock.lock:
            self._members.add(self._clock.program)
            self._arrived += 1
            self._action = action
            generation = self._generation
            self._open_if_complete()
            while generation == self._generation:
                self._clock.block(self)

    def leave(self, program: Hashable) -> None:
        """Remove a finished thread from the barrier's parties. The `Clock` calls this."""
        if program in self._members:
            self._members.discard(program)
            self._parties -= 1
            self._open_if_complete()

    def _open_if_complete(self) -> None:
        if self._arrived and self._arrived >= self._parties and not self._clock.stopped:
            self._action()
            self._arrived = 0
            self._generation += 1
            self._clock.wake(self)
