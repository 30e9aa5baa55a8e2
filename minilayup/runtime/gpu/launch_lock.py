"""The lock with which threads take turns to launch GPU work."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager


class LaunchLock:
    """A lock that lets one thread at a time launch a whole pass. It is for speed, and protects no data.

    Every PyTorch operation releases the GIL. If another thread is waiting for the GIL, the two then switch, which takes
    longer than the launch itself. A thread that waits for this lock does not compete for the GIL. The GPU still runs
    the passes concurrently, because launching a pass takes much less time than executing it.

    Args:
        is_enabled: If False, the lock never blocks.
    """

    def __init__(self, is_enabled: bool) -> None:
        self._is_enabled = is_enabled
        self._lock = threading.Lock()
        self._owner: int | None = None

    def __enter__(self) -> None:
        if self._is_enabled:
            self._lock.acquire()
            self._owner = threading.get_ident()

    def __exit__(self, *_: object) -> None:
        if self._is_enabled:
            self._owner = None
            self._lock.release()

    @contextmanager
    def released(self) -> Iterator[None]:
        """Let other threads launch while the calling thread waits, if it holds the lock."""
        is_held = self._owner == threading.get_ident()
        if is_held:
            self.__exit__()
        try:
            yield
        finally:
            if is_held:
                self.__enter__()
