"""Supervision of the threads that a student's function starts, so that a check needs no sleeps or time limits.

A check often has to know that nothing more will happen: that a forward thread is waiting rather than slow, or that the
threads are deadlocked. `ThreadMonitor` replaces the blocking calls of `threading` with versions that record what each
thread waits for. Queues, semaphores, events and futures are all built on these calls.
"""

from __future__ import annotations

import ctypes
import logging
import queue
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from types import FrameType
from typing import Any
from unittest.mock import patch

from ..exercise import LIBRARY_PATHS, locate_line

# The monitor cannot see into a busy loop or time.sleep. After this many polls without progress, it assumes a wait.
STALL_POLLS = 60
POLL_SECONDS = 0.05
JOIN_SECONDS = 3.0  # How long to wait for an aborted thread.
THREADING_PACKAGES = ("threading", "queue", "concurrent")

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
    has_timeout: bool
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

    Timeouts of these threads expire only in `settle`, never by the wall clock. Other threads are unaffected. On exit,
    every thread that is still running is aborted.

    Attributes:
        error: The first exception that a thread did not handle. It aborts all the threads.
        has_timed_out: Whether `settle` has expired a timeout.
    """

    def __init__(self) -> None:
        self.error: BaseException | None = None
        self.has_timed_out = False
        self._changed = threading.Condition()
        self._changes = 0
        self._started: list[threading.Thread] = []
        self._running: set[threading.Thread] = set()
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
                self.start(thread)
            else:
                _start(thread)

        def join(thread: threading.Thread, timeout: float | None = None) -> None:
            if not self._is_student_call() or thread not in self._started:
                _join(thread, timeout)
            elif self.block(lambda: thread not in self._running, has_timeout=timeout is not None):
                _join(thread)

        def create_lock() -> Any:
            is_direct_call = not sys._getframe(1).f_code.co_filename.startswith(LIBRARY_PATHS)
            return _VisibleLock() if is_direct_call and self._is_student_call() else _create_lock()

        replacements = [
            (threading.Condition, "wait", wait),
            (threading.Thread, "start", start),
            (threading.Thread, "join", join),
            (threading, "Lock", create_lock),
            (threading, "_time", now),
            (queue, "time", now),
            (queue, "SimpleQueue", vars(queue)["_PySimpleQueue"]),  # The C version blocks invisibly.
            (logging.getLogger("concurrent.futures"), "disabled", True),  # It would log each aborted worker.
        ]
        for owner, name, replacement in replacements:
            self._patches.enter_context(patch.object(owner, name, replacement))
        return self

    def __exit__(self, *exception: object) -> None:
        with self._patches:
            self.abort()
            for thread in self._started:
                _join(thread, 4 * POLL_SECONDS)
                with self._changed:
                    if thread in self._running and thread not in self._waits:  # Its loop never blocks.
                        identifier = ctypes.c_ulong(thread.ident or 0)
                        ctypes.pythonapi.PyThreadState_SetAsyncExc(identifier, ctypes.py_object(Aborted))
            for thread in self._started:
                _join(thread, JOIN_SECONDS)

    # -- For the check ------------------------------------------------------------------------------------------------

    def start(self, thread: threading.Thread) -> None:
        """Start a thread under supervision."""
        run = thread.run

        def run_supervised() -> None:
            try:
                try:
                    run()
                except (Aborted, SystemExit):
                    pass
                except BaseException as error:
                    self.abort(error)
                finally:
                    with self._changed:
                        self._running.discard(thread)
                        self.notify()
            except Aborted:  # __exit__ may raise it while the thread is already ending.
                pass

        vars(thread)["run"] = run_supervised
        thread.daemon = True  # A thread that cannot be aborted must not keep Python from exiting.
        with self._changed:
            if self._is_aborted:
                raise Aborted
            self._running.add(thread)
            _start(thread)
            self._started.append(thread)

    def block(self, is_over: Callable[[], bool], has_timeout: bool = False) -> bool:
        """Block the calling thread until ``is_over()`` is true. Call `notify` after changing what it reads.

        Returns:
            False if the wait has a timeout and `settle` expired it.
        """
        thread = threading.current_thread()
        wait = _Wait(is_over, has_timeout)
        with self._changed:
            self._waits[thread] = wait
            self.notify()
            try:
                while not self._can_continue(wait):
                    _wait(self._changed)
            finally:
                del self._waits[thread]
            if self._is_aborted:
                raise Aborted
            return is_over()

    def notify(self) -> None:
        """Record progress, and make the blocked threads test their conditions again."""
        with self._changed:
            self._changes += 1
            self._changed.notify_all()

    def abort(self, error: BaseException | None = None) -> None:
        """Raise `Aborted` in each thread at its current or next blocking call, and record the first ``error``."""
        with self._changed:
            if not self._is_aborted:
                self.error = error
            self._is_aborted = True
            self.notify()

    def settle(self) -> bool:
        """Wait until every thread is blocked or has ended. Then expire the pending timeouts, and wait again.

        Returns:
            Whether a timeout was pending.
        """
        with self._changed:
            self._wait_until_idle()
            timed = [wait for wait in self._waits.values() if wait.has_timeout]
            for wait in timed:
                wait.has_expired = True
            if timed:
                self.has_timed_out = True
                self.notify()
                self._wait_until_idle()
            return bool(timed)

    def locate_threads(self) -> list[str]:
        """Return the student's line, such as "line 7 of backward: ready.get()", for each thread that has not ended."""
        return [locate_line(thread) or "a thread pool" for thread in self._started if thread in self._running]

    # -- Internals ----------------------------------------------------------------------------------------------------

    def _can_continue(self, wait: _Wait) -> bool:
        return self._is_aborted or wait.has_expired or wait.is_over()

    def _is_idle(self) -> bool:
        return all(thread in self._waits and not self._can_continue(self._waits[thread]) for thread in self._running)

    def _wait_until_idle(self) -> None:
        polls = 0
        while polls < STALL_POLLS and not self._is_aborted and not self._is_idle():
            progress = (self._changes, len(sys.modules))  # A lazy import, as in torch.optim, can take seconds.
            _wait(self._changed, POLL_SECONDS)
            polls = polls + 1 if progress == (self._changes, len(sys.modules)) else 0

    def _is_student_call(self) -> bool:
        """Return whether the caller's caller is a student's code in a supervised thread.

        Waits of other libraries stay as they are. For example, ``print`` can wait for one of Jupyter's threads.
        """
        if threading.current_thread() not in self._running:
            return False
        frame: FrameType | None = sys._getframe(2)
        while frame is not None and str(frame.f_globals.get("__name__")).partition(".")[0] in THREADING_PACKAGES:
            frame = frame.f_back
        if frame is None:
            return False
        if frame.f_code.co_filename == __file__:
            return frame.f_code.co_name != "start"  # Thread.start waits briefly for the new thread.
        return not frame.f_code.co_filename.startswith(LIBRARY_PATHS)

    def _wait_for_notify(self, condition: Any, timeout: float | None) -> bool:
        """Do what `threading.Condition.wait` does, but wait in `block`."""
        waiter = _Waiter(self)
        condition._waiters.append(waiter)
        saved = condition._release_save()
        try:
            return self.block(lambda: waiter.is_notified, has_timeout=timeout is not None)
        finally:
            condition._acquire_restore(saved)
            if not waiter.is_notified:
                condition._waiters.remove(waiter)
                # Queue.get reads the clock to tell whether its timeout has expired.
                thread = threading.current_thread()
                self._skipped_seconds[thread] = self._skipped_seconds.get(thread, 0.0) + (timeout or 0.0)
