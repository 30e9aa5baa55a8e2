"""A queue and a barrier between training threads, built on ``block`` and ``wake`` to work on both clocks."""

import threading
from collections.abc import Callable

from ...core import threads as core


class ClockQueue[Item](core.Queue[Item]):
    """A `minilayup.core.threads.Queue` between the threads of a `Clock`, which reports its length."""

    def __len__(self) -> int:
        """Return the number of queued items."""
        return len(self._items)


class Barrier:
    """A reusable barrier. A thread that ends after using the barrier no longer counts as a party."""

    def __init__(self, clock: core.ThreadGroup, parties: int) -> None:
        self._clock = clock
        self._parties = parties
        self._members: set[threading.Thread] = set()
        self._arrived = 0
        self._generation = 0
        self._action: Callable[[], None] = lambda: None

    def wait(self, action: Callable[[], None] = lambda: None) -> None:
        """Wait for all parties. The last thread to arrive runs ``action`` before any thread continues."""
        with self._clock.lock:
            self._members.add(threading.current_thread())
            self._arrived += 1
            self._action = action
            generation = self._generation
            self._open_if_complete()
            while generation == self._generation:
                self._clock.block(self)

    def leave(self) -> None:
        """Remove the calling thread, which has finished, from the barrier's parties. The `Clock` calls this."""
        if threading.current_thread() in self._members:
            self._parties -= 1
            self._open_if_complete()

    def _open_if_complete(self) -> None:
        if self._arrived and self._arrived >= self._parties and not self._clock.stopped:
            self._action()
            self._arrived = 0
            self._generation += 1
            self._clock.wake(self)
