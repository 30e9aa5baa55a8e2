"""Training threads: how they start, wait for each other and stop.

Python threads train in parallel because PyTorch releases the GIL while it computes. Python cannot kill a thread, so
each must stop by itself. Every wait for another thread's result therefore goes through `ThreadGroup.block`, which
raises `Stop` once any thread has failed. It also notices when no thread is left to end the wait.
"""

import threading
import time
import warnings
from collections import deque
from collections.abc import Callable, Iterator, Sequence

import torch

ThreadFunction = Callable[[], None]

STUCK_SECONDS = 3.0  # Time for the threads to exit after an error, before a warning shows that error.
DEADLOCK_MESSAGE = (
    "Every remaining thread waits for another one. "
    "Check that each queue is filled or closed, and that all workers synchronize equally often, as with run.rounds()."
)


class Stop(BaseException):
    """The exception that ends a thread of a stopped run. Like ``KeyboardInterrupt``, it is not an ``Exception``."""


class Deadlock(RuntimeError):
    """The error raised when all threads of a run are waiting for each other."""


class ThreadGroup:
    """A set of threads that stop together at the first error.

    Attributes:
        lock: Lock to hold around `block` and `wake`. It protects queues and all-reduces, but not the weights.
        stopped: Whether `stop` has been called.
        error: First exception in any thread, or None.
    """

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.stopped = False
        self.error: BaseException | None = None
        self._conditions: dict[object, list[threading.Condition]] = {}  # For each key, one per waiting thread.
        self._alive = 0
        self._num_waiting = 0
        self._failed_at = 0.0
        self._is_stuck = False

    def run(self, functions: Sequence[ThreadFunction]) -> None:
        """Call each function in a new thread and wait until all have exited. Then raise the first error, if any.

        Ctrl-C counts as an error: it stops the threads, and the wait continues. After the warning about a stuck
        thread, Ctrl-C ends the wait. The threads are daemons, so they do not keep Python from exiting.
        """
        num_threads = torch.get_num_threads()
        threads = [threading.Thread(target=self._run_thread, args=(function,), daemon=True) for function in functions]
        is_waiting = True
        while is_waiting:
            try:
                if not self.stopped:
                    self._start_together(threads)
                self._join(threads)
                is_waiting = False
            except BaseException as error:  # Ctrl-C, or the system's limit on threads.
                if self._is_stuck:
                    break
                self._fail(error)

        torch.set_num_threads(num_threads)  # Each thread has set this to 1, which also changes the process's default.
        if self.error is not None:
            raise self.error

    def block(self, key: object) -> None:
        """Suspend the calling thread until ``wake(key)``. The caller holds ``lock``, which is released meanwhile.

        ``key`` is the object that the thread waits for, such as a queue. To *block* is the usual verb for a thread that
        waits, and is unrelated to the option ``update="block"``.
        """
        self.check()
        if self._num_waiting + 1 >= self._alive:  # No other thread could wake this one.
            raise Deadlock(DEADLOCK_MESSAGE)
        condition = threading.Condition(self.lock)
        self._conditions.setdefault(key, []).append(condition)
        self._num_waiting += 1
        condition.wait()
        self.check()

    def wake(self, key: object) -> None:
        """Resume all threads that wait for ``key``."""
        with self.lock:
            for condition in self._conditions.pop(key, ()):
                self._num_waiting -= 1
                condition.notify()

    def stop(self) -> None:
        """Make every thread raise `Stop` at its current or next wait, or at its next `check`."""
        with self.lock:
            self.stopped = True
            for key in list(self._conditions):
                self.wake(key)

    def check(self) -> None:
        """Raise `Stop` if the threads should stop."""
        if self.stopped:
            raise Stop

    def _start_together(self, threads: list[threading.Thread]) -> None:
        """Start the threads. They wait for the lock, so either all of them call their functions or none does."""
        with self.lock:
            try:
                for index, thread in enumerate(threads):
                    thread.name = str(index)  # The trained model gets the attributes of the first thread.
                    thread.start()
                self._alive = len(threads)
            except BaseException:
                self.stop()
                raise

    def _join(self, threads: list[threading.Thread]) -> None:
        for thread in threads:
            while thread.is_alive():
                thread.join(timeout=0.1)
                self._warn_if_stuck()

    def _run_thread(self, function: ThreadFunction) -> None:
        torch.set_num_threads(1)  # By default, each operation uses all cores. Leave them to the other workers.
        try:
            with self.lock:  # Waits until all threads have started.
                self.check()
            function()
        except Stop:
            pass
        except BaseException as error:
            self._fail(error)
        with self.lock:
            self._remove_thread()

    def _remove_thread(self) -> None:
        """Count the calling thread as ended, which may leave no thread to wake the waiting ones."""
        self._alive -= 1
        if self._alive > 0 and self._num_waiting == self._alive:
            self._fail(Deadlock(f"A thread has ended. {DEADLOCK_MESSAGE}"))

    def _fail(self, error: BaseException) -> None:
        if self.error is None:
            self._failed_at = time.monotonic()
            self.error = error
        self.stop()

    def _warn_if_stuck(self) -> None:
        """Show the error once if a thread does not exit, for example because it waits in a ``threading.Barrier``."""
        if self.error is None or self._is_stuck:
            return
        if time.monotonic() > self._failed_at + STUCK_SECONDS:
            self._is_stuck = True
            warnings.warn(f"A thread is still running after {self.error!r}. Ctrl-C stops waiting for it.", stacklevel=1)


class Queue[Item]:
    """An unbounded FIFO queue. Iteration ends when it is empty and each of its ``producers`` has closed it."""

    def __init__(self, threads: ThreadGroup, producers: int) -> None:
        self._threads = threads
        self._producers = producers
        self._items: deque[Item] = deque()

    def put(self, item: Item) -> None:
        """Append an item without waiting."""
        with self._threads.lock:
            self._items.append(item)
            self._threads.wake(self)

    def get(self) -> Item:
        """Remove and return the oldest item, waiting until there is one. Raise `EOFError` if none will come."""
        with self._threads.lock:
            while not self._items:
                if self._producers == 0:
                    raise EOFError("The queue is closed and empty.")
                self._threads.block(self)
            return self._items.popleft()

    def close(self) -> None:
        """Signal that one producer has put its last item."""
        with self._threads.lock:
            self._producers -= 1
            self._threads.wake(self)

    def __iter__(self) -> Iterator[Item]:
        while True:
            try:
                yield self.get()
            except EOFError:
                return
