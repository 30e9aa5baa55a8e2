"""The lock with which threads take turns to launch GPU work."""

import threading
import time
from typing import Any

TURN_SECONDS = 0.005  # The interval at which Python hands the GIL over.


class LaunchLock:
    """A lock that lets one thread at a time launch GPU work. It is for speed, and protects no data.

    Every PyTorch operation releases the GIL. If another thread is waiting for the GIL, the two then switch, which takes
    longer than the launch itself. A thread that waits for this lock does not compete for the GIL. The GPU still runs
    the threads' passes concurrently, because launching a pass from a graph takes much less time than executing it.

    Handing the lock over is slow too. So a thread keeps it until it has to wait, which it does in every step if its GPU
    is busy. If the host is the limit, the thread's turn ends with the first batch that completes after `TURN_SECONDS`.

    Args:
        is_enabled: If False, the lock never blocks.
    """

    def __init__(self, is_enabled: bool) -> None:
        self._is_enabled = is_enabled
        self._lock = threading.Lock()
        self._owner: int | None = None
        self._taken_at = 0.0

    def take(self) -> None:
        """Acquire the lock, unless the calling thread has it. The thread must hold no other lock."""
        if self._is_enabled and self._owner != threading.get_ident():
            self._lock.acquire()
            self._owner = threading.get_ident()
            self._taken_at = time.perf_counter()

    def leave(self) -> None:
        """Release the lock if the calling thread has it. Call this before every wait."""
        if self._is_enabled and self._owner == threading.get_ident():
            self._owner = None
            self._lock.release()

    def wait_for(self, event: Any) -> None:
        """Wait for a CUDA event. If the calling thread has the lock, other threads can take it meanwhile."""
        if self._owner != threading.get_ident():
            event.synchronize()
        elif not event.query():
            self.leave()
            event.synchronize()
            self.take()

    def end_batch(self) -> None:
        """Release the lock if the calling thread's turn is over."""
        if self._is_enabled and time.perf_counter() - self._taken_at > TURN_SECONDS:
            self.leave()
