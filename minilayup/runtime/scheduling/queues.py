"""A queue and a barrier between training threads, built on ``block`` and ``wake`` so that they work on both clocks."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from contextlib import AbstractContextManager
from typing import Any, Protocol

from ...core import threads as core
from ...core.threads import Item


class Scheduler(Protocol):
    """The part of `threads.Clock` that queues and barriers need to suspend and resume threads."""

    stopped: bool

    @property
    def lock(self) -> AbstractContextManager[object]: ...

    @property
    def program(self) -> Hashable: ...

    def block(self, key: object) -> None: ...

    def wake(self, key: object) -> None: ...


class Queue(core.Queue[Item]):
    """A `minilayup.core.threads.Queue` between the threads of a `Clock`, which reports its length."""

    def __init__(self, clock: Any, producers: int) -> None:
        super().__init__(clock, producers)

    def __len__(self) -> int:
        """Return the number of queued items."""
        return len(self._items)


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
