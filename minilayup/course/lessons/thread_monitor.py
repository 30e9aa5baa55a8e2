"""Supervision of the threads that run a student's code, for the checks of exercises 04.4, 07.5 and 09.5.

`ThreadMonitor` records the threads' exceptions, and ends the threads after the check. A check also often has to know
that nothing more will happen: that a thread is waiting rather than slow, or that the threads are deadlocked. The
monitor therefore replaces the blocking calls of `threading` with versions that record what each thread waits for.
Queues, semaphores, events and futures are all built on these calls.
"""

import ctypes
import logging
import queue
import sys
import threading
import time
import traceback
from collections.abc import Callable, Container, Hashable
from contextlib import ExitStack
from dataclasses import dataclass
from types import FrameType
from typing import Any
from unittest.mock import patch

from ..exercise import LIBRARY_PATHS, locate_line

# The monitor cannot see into a busy loop, time.sleep or a lock from before the check. After this many polls without
# progress, it assumes a wait. Counting polls instead of seconds makes the limit stretch on a busy machine.
STALL_POLLS = 60
POLL_SECONDS = 0.05
JOIN_SECONDS = 3.0  # How long to wait for an aborted thread.
# Calls through these modules count as the student's. The feeder thread of multiprocessing.Queue is not the student's.
THREADING_PACKAGES = ("threading.", "queue.", "concurrent.", "multiprocessing.pool.", "multiprocessing.dummy.")

_wait = threading.Condition.wait
_start = threading.Thread.start
_join = threading.Thread.join
_create_lock = threading.Lock


class Aborted(BaseException):
    """An exception that ends a monitored thread. ``except Exception`` in a student's code does not catch it."""


class _VisibleLock(threading.BoundedSemaphore):
    """A replacement for `threading.Lock` that blocks in `threading.Condition.wait`, where the monitor sees it."""

    def acquire(self, blocking: bool = True, timeout: float | None = -1) -> bool:
        return super().acquire(blocking, None if timeout == -1 else timeout)

    def locked(self) -> bool:
        return not self._value


@dataclass
class _Wait:
    """The state of a blocked thread."""

    is_over: Callable[[], bool]
    timeout: float | None
    has_expired: bool = False


class _Waiter:
    """An entry in a condition's list of waiters. ``notify`` calls its `release`."""

    def __init__(self, monitor: ThreadMonitor) -> None:
        self.monitor = monitor
        self.is_notified = False

    def release(self) -> None:
        self.is_notified = True
        self.monitor.notify()


class ThreadMonitor:
    """A context manager that runs a function in a thread and supervises it and all the threads that it starts.

    Other threads are unaffected. On exit, every thread that is still running is aborted.

    Args:
        freeze_timeouts: Whether the threads' timeouts expire only in `settle`, instead of by the wall clock.

    Attributes:
        error: The first exception that a thread did not handle or that was passed to `fail`.
        started: All supervised threads, in the order of their start.
        running: The threads that have not ended, in the same order.
        lingering: The threads that are slow to end. Each keeps running after its function has returned, until it is
            joined or no longer in this collection. Call `notify` after changing it.
    """

    def __init__(self, freeze_timeouts: bool = False) -> None:
        self.error: BaseException | None = None
        self.started: list[threading.Thread] = []
        self.running: list[threading.Thread] = []
        self.lingering: Container[threading.Thread] = ()
        self._freeze_timeouts = freeze_timeouts
        self._stall_polls = STALL_POLLS
        # `with self._changed` runs Python code after acquiring the lock. `Aborted` could arrive there and leak it.
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._changes = 0
        self._joined: set[threading.Thread] = set()
        self._waits: dict[threading.Thread, _Wait] = {}
        self._skipped_seconds: dict[threading.Thread, float] = {}  # The sum of each thread's expired timeouts.
        self._is_aborted = False
        self._patches = ExitStack()

    def __enter__(self) -> ThreadMonitor:
        def wait(condition: Any, timeout: float | None = None) -> bool:
            if (timeout is None or timeout > 0) and self._is_student_call():
                return self._wait_for_notify(condition, timeout)
            return _wait(condition, timeout)

        def now() -> float:
            return time.monotonic() + self._skipped_seconds.get(threading.current_thread(), 0.0)

        def start(thread: threading.Thread) -> None:
            if self._is_student_call() and thread.ident is None:
                self._start_supervised(thread)
            else:
                _start(thread)

        def join(thread: threading.Thread, timeout: float | None = None) -> None:
            if not self._is_student_call() or thread not in self.started:
                return _join(thread, timeout)
            self._joined.add(thread)
            self.notify()
            if self.block(lambda: thread not in self.running, timeout):
                _join(thread)

        def create_lock() -> Any:
            is_direct_call = not sys._getframe(1).f_code.co_filename.startswith(LIBRARY_PATHS)
            return _VisibleLock() if is_direct_call and self._is_student_call() else _create_lock()

        patches: list[Any] = [
            patch.multiple(threading, Lock=create_lock, _time=now),
            patch.multiple(threading.Condition, wait=wait),
            patch.multiple(threading.Thread, start=start, join=join),
            patch.multiple(queue, time=now, SimpleQueue=vars(queue)["_PySimpleQueue"]),  # C code blocks invisibly.
            patch.multiple(logging.getLogger("concurrent.futures"), disabled=True),  # It would log each aborted worker.
        ]
        for replacement in patches:
            self._patches.enter_context(replacement)
        return self

    def __exit__(self, *exception: object) -> None:
        with self._patches:
            self._abort()
            for thread in self.started:
                _join(thread, 4 * POLL_SECONDS)
                with self._lock:
                    if thread in self.running and thread not in self._waits:  # Its loop never blocks.
                        identifier = ctypes.c_ulong(thread.ident or 0)
                        ctypes.pythonapi.PyThreadState_SetAsyncExc(identifier, ctypes.py_object(Aborted))
            for thread in self.started:
                _join(thread, JOIN_SECONDS)

    # -- For the check ------------------------------------------------------------------------------------------------

    def call(self, function: Callable[[], object]) -> threading.Thread:
        """Call a function in a new supervised thread, and return the thread."""
        thread = threading.Thread(target=function)
        self._start_supervised(thread)
        return thread

    def block(self, is_over: Callable[[], bool], timeout: float | None = None) -> bool:
        """Block the calling thread until ``is_over()`` is true. Call `notify` after changing what it reads.

        Returns:
            False if the timeout, in seconds, expired first.

        Raises:
            Aborted: If the threads have been aborted.
        """
        thread = threading.current_thread()
        wait = _Wait(is_over, timeout)
        with self._lock:
            if timeout is None or self._freeze_timeouts:  # Otherwise the thread continues by itself, as after a sleep.
                timeout = None
                self._waits[thread] = wait
                self.notify()
            try:
                self._changed.wait_for(lambda: self._can_continue(wait), timeout)
            finally:
                self._waits.pop(thread, None)
            if self._is_aborted:
                raise Aborted
            return is_over()

    def notify(self) -> None:
        """Record progress, and make the blocked threads test their conditions again."""
        with self._lock:
            self._changes += 1
            self._changed.notify_all()

    def fail(self, error: BaseException) -> None:
        """Record an error unless the threads have been aborted already, and abort them."""
        with self._lock:
            if not self._is_aborted:
                self.error = error
            self._abort()

    def wait_until(self, is_done: Callable[[], bool] = lambda: False) -> None:
        """Wait until ``is_done()`` is true, or until every thread is blocked or has ended."""
        polls = 0
        with self._lock:
            while polls < self._stall_polls and not (self._is_aborted or self._is_idle() or is_done()):
                progress = self._get_progress()
                _wait(self._changed, POLL_SECONDS)
                polls = polls + 1 if progress == self._get_progress() else 0

    def settle(self) -> bool:
        """Wait until every thread is blocked or has ended. Then expire the frozen timeouts, and wait again.

        Returns:
            Whether a timeout was pending.
        """
        with self._lock:
            self.wait_until()
            for thread in set(self.started).difference(self.running):
                _join(thread, JOIN_SECONDS)  # Until then, a loop that polls is_alive() would use up its timeouts.
            timed = {thread: wait for thread, wait in self._waits.items() if wait.timeout is not None}
            for thread, wait in timed.items():
                wait.has_expired = True
                # Queue.get reads the clock to tell whether its timeout has expired. A coarse clock may not have ticked,
                # so the extra microsecond keeps a rounding error from leaving some of the timeout.
                self._skipped_seconds[thread] = self._skipped_seconds.get(thread, 0.0) + (wait.timeout or 0.0) + 1e-6
            if timed:
                self.notify()
                self.wait_until()
            return bool(timed)

    # -- Internals ----------------------------------------------------------------------------------------------------

    def _start_supervised(self, thread: threading.Thread) -> None:
        run = thread.run

        def run_supervised() -> None:
            try:
                try:
                    run()
                    self.block(lambda: thread in self._joined or thread not in self.lingering)
                except Aborted, SystemExit:
                    pass
                except BaseException as error:
                    self.fail(error)
                finally:
                    with self._lock:
                        self.running.remove(thread)
                        self.notify()
            except Aborted:  # __exit__ may raise it while the thread is already ending.
                pass

        vars(thread)["run"] = run_supervised
        thread.daemon = True  # A thread that cannot be aborted must not keep Python from exiting.
        with self._lock:
            if self._is_aborted:
                raise Aborted
            self.running.append(thread)
            _start(thread)
            self.started.append(thread)

    def _abort(self) -> None:
        """Raise `Aborted` in each thread at its current or next blocking call."""
        self._is_aborted = True
        self.notify()

    def _can_continue(self, wait: _Wait) -> bool:
        return self._is_aborted or wait.has_expired or wait.is_over()

    def _is_idle(self) -> bool:
        return all(thread in self._waits and not self._can_continue(self._waits[thread]) for thread in self.running)

    def _get_progress(self) -> object:
        """Return a value that changes when a thread makes progress."""
        return self._changes, len(sys.modules)  # A lazy import, as in torch.optim, can take seconds.

    def _is_student_call(self) -> bool:
        """Return whether the caller's caller is a student's code in a supervised thread.

        Waits of other libraries stay as they are. For example, ``print`` can wait for one of Jupyter's threads.
        """
        if threading.current_thread() not in self.running:
            return False
        frame: FrameType | None = sys._getframe(2)
        while frame is not None and f"{frame.f_globals.get('__name__')}.".startswith(THREADING_PACKAGES):
            frame = frame.f_back
        if frame is None:
            return False
        if frame.f_code.co_filename == __file__:
            # These are the monitor's own waits. Thread.start waits briefly for the new thread.
            return frame.f_code.co_name not in ("block", "start", "_start_supervised")
        return not frame.f_code.co_filename.startswith(LIBRARY_PATHS)

    def _wait_for_notify(self, condition: Any, timeout: float | None) -> bool:
        """Do what `threading.Condition.wait` does, but wait in `block`."""
        waiter = _Waiter(self)
        condition._waiters.append(waiter)
        saved = condition._release_save()
        try:
            return self.block(lambda: waiter.is_notified, timeout)
        finally:
            condition._acquire_restore(saved)
            if not waiter.is_notified:
                condition._waiters.remove(waiter)


def get_call_site() -> Hashable:
    """Return the lines on the calling thread's stack.

    Only a backward pass shows that a forward pass was training and not an evaluation. From then on, a check recognizes
    the training passes in advance by their call site.
    """
    # This is a set, so that a recursive function has a limited number of call sites.
    return frozenset((frame.f_code, line) for frame, line in traceback.walk_stack(sys._getframe()))


def describe_place(thread: threading.Thread) -> str:
    """Return a phrase such as " in line 7 of backward: ready.get()", or "" if a thread is not in a student's code."""
    line = locate_line(thread)
    return f" in {line}" if line else ""
