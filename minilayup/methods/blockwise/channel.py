"""One-way connections between blocks, which count bytes and simulate the run's `Link`."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Generic, TypeVar

from ...run import Run

Item = TypeVar("Item")


class Channel(Generic[Item]):
    """A FIFO queue from one block's thread to another's. A message can be received once it has crossed the link.

    Args:
        run: The current run.
        capacity: Number of messages that may wait at the receiver before the sender pauses, which keeps a fast block
            from running ahead. Messages in transit do not count. With None, the sender never waits.
    """

    def __init__(self, run: Run, capacity: int | None = None) -> None:
        self._run = run
        self._clock = run.clock
        self._capacity = capacity
        self._messages: deque[tuple[float, Item]] = deque()  # With their arrival times.
        self._busy_until = 0.0  # End of the last transmission.
        self._closed = False

    def transmit(self, size: int) -> float:
        """Count ``size`` bytes, queue them on the link, and return the clock time at which they arrive."""
        self._run.transport.bytes[self._clock.program.index] += size
        link = self._run.link
        if link is None:
            return 0.0
        self._busy_until = max(self._clock.now(), self._busy_until) + size / link.bandwidth
        return self._busy_until + link.latency

    def put(self, item: Item, size: int) -> None:
        """Send a message of ``size`` bytes without waiting for it to arrive."""
        if self._capacity:
            self._sleep_until(self._busy_until)  # Messages must not pile up in front of a slow link either.
        with self._clock.lock:
            if self._capacity and self.has_arrived(self._capacity):
                self._clock.block(self)  # Only until the next `get`, so that the link does not run empty.
            self._messages.append((self.transmit(size), item))
            self._clock.wake(self)

    def has_arrived(self, count: int = 1) -> bool:
        """Return whether ``count`` messages can be received without waiting."""
        if len(self._messages) < count:
            return False
        arrival, _ = self._messages[count - 1]
        return arrival <= self._clock.now()

    def get(self) -> Item:
        """Wait for the next message and return it."""
        return next(iter(self))

    def close(self) -> None:
        """Signal that the last message has been sent."""
        with self._clock.lock:
            self._closed = True
            self._clock.wake(self)

    def __iter__(self) -> Iterator[Item]:
        while True:
            with self._clock.lock:
                while not self._messages:
                    if self._closed:
                        return
                    self._clock.block(self)
                arrival, item = self._messages.popleft()
                self._clock.wake(self)
            self._sleep_until(arrival)
            yield item

    def _sleep_until(self, time: float) -> None:
        if (remaining := time - self._clock.now()) > 0:
            self._clock.sleep(remaining)
