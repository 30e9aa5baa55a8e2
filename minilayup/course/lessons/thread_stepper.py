"""A scheduler that runs the threads of a student's function one at a time, so that a check is reproducible.

The check calls `ThreadStepper.pause` from code that it gives to the student, such as a model's ``forward``. All threads
must reach their first pause together, which proves that they are concurrent. After that they take turns, from one pause
to the next, so even a data race in the student's code cannot corrupt memory.
"""

from __future__ import annotations

import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from types import FrameType
from typing import Any, NamedTuple

from ..exercise import LIBRARY_PATHS, locate_line

POLL_SECONDS = 0.01
# A thread counts as blocked after this many polls in which no thread advanced. Counting polls instead of seconds makes
# the limit stretch on a busy machine.
BLOCKED_POLLS = 200
BLOCKED_POLLS_AFTER_FAILURE = 5  # The verdict is known by then, and the threads only need to finish.
JOIN_SECONDS = 0.1  # Time for the student's function to return after one of its threads has ended.
TIMEOUT_SECONDS = 60.0

NOT_JOINED = "Call join() on every thread before you return. Otherwise the caller gets a partly trained model."


class Problem(NamedTuple):
    """A description of what a student's code did wrong, and advice on fixing it."""

    description: str
    hint: str


class Canceled(BaseException):
    """The exception that ends a student's thread after the check. ``except Exception`` does not catch it."""


class ThreadStepper:
    """A scheduler for one call of a student's function that starts threads.

    Args:
        num_threads: The number of threads that must call `pause`.
        on_progress: Callback that a thread runs between instructions of the student's code. It may call `pause`.

    Attributes:
        failure: The first problem or the first exception in any thread, or None.
        has_leaked: Whether a thread is blocked in a way that the scheduler could not interrupt.
    """

    def __init__(self, num_threads: int, on_progress: Callable[[], None]) -> None:
        self.failure: Problem | BaseException | None = None
        self.has_leaked = False
        self._num_threads = num_threads
        self._on_progress = on_progress
        self._unrelated = set(threading.enumerate())
        self._workers: set[threading.Thread] = set()  # The threads that have called `pause`.
        self._paused: deque[tuple[threading.Thread, threading.Event]] = deque()
        self._skipped: set[threading.Thread] = set()  # Blocked threads, which must queue up again when they wake.
        self._blocked_at: dict[threading.Thread, str] = {}
        self._wakeup = threading.Event()
        self._deadline = time.monotonic() + TIMEOUT_SECONDS
        self._has_returned = False
        self._is_canceled = False

    def run(self, function: Callable[[], object]) -> None:
        """Call ``function`` in a new thread, and schedule the threads that it starts until all have ended."""
        previous_hook = threading.excepthook
        previous_trace = threading.gettrace()

        def on_exception(args: threading.ExceptHookArgs) -> None:
            if args.thread in self._unrelated:
                previous_hook(args)
            elif args.exc_value is not None:
                self.fail(args.exc_value)

        # The student's threads inherit the daemon flag, so that a deadlock cannot keep Python from exiting.
        caller = threading.Thread(target=self._call, args=(function,), daemon=True)
        threading.excepthook = on_exception
        threading.settrace(self._trace)
        try:
            caller.start()
            self._gather(caller)
            self._take_turns(caller)
        except TimeoutError:
            self.fail(Problem(f"it still runs after {TIMEOUT_SECONDS:g} s", "Look for a loop that never ends."))
        finally:
            self._cancel()
            threading.settrace(previous_trace)  # type: ignore[arg-type, unused-ignore]
            threading.excepthook = previous_hook

    def fail(self, failure: Problem | BaseException) -> None:
        """Record a failure unless there is an earlier one. The threads continue, so that they release their locks."""
        if self.failure is None:
            self.failure = failure

    def pause(self) -> None:
        """Suspend the calling thread until its next turn."""
        thread = threading.current_thread()
        self._workers.add(thread)
        if self._has_returned:
            self.fail(Problem("the function returned while its threads were still training", NOT_JOINED))
        if len(self._workers) > self._num_threads:
            hint = "Start exactly num_threads threads, and let each of them loop over several batches."
            self.fail(
                Problem(f"more than {self._num_threads} threads train with num_threads={self._num_threads}", hint)
            )
        if thread in self._blocked_at:
            hint = "Hogwild! is lock-free. Remove the lock or barrier, also if it covers only the update."
            self.fail(Problem(f"a thread waits for another thread's step{self._blocked_at[thread]}", hint))
        self._wait_for_turn()

    # -- In the student's threads --------------------------------------------------------------------------------------

    def _call(self, function: Callable[[], object]) -> None:
        function()
        self._has_returned = True
        if any(thread.is_alive() for thread in self._workers - {threading.current_thread()}):
            self.fail(Problem("the function returned while its threads were still running", NOT_JOINED))

    def _wait_for_turn(self) -> None:
        turn = threading.Event()
        self._paused.append((threading.current_thread(), turn))
        self._wakeup.set()
        if not self._is_canceled:
            turn.wait()
        if self._is_canceled:
            raise Canceled

    def _trace(self, frame: FrameType, event: str, value: Any) -> Any:
        if self._is_canceled and locate_line():
            raise Canceled
        if frame.f_code.co_filename.startswith(LIBRARY_PATHS):
            return None
        frame.f_trace_opcodes = True  # A lock can be acquired and released within one line.
        if event in ("line", "opcode"):
            if threading.current_thread() in self._skipped:
                self._skipped.remove(threading.current_thread())
                self._wait_for_turn()
            self._on_progress()
        return self._trace

    # -- In the scheduler's thread -------------------------------------------------------------------------------------

    def _gather(self, caller: threading.Thread) -> None:
        """Wait until all threads have reached their first pause, and record a problem if they cannot."""

        def is_single_threaded() -> bool:
            return self._is_paused(caller) and self._get_threads() == [caller]

        self._wait_until(
            lambda: len(self._paused) >= self._num_threads or not self._get_threads() or is_single_threaded()
        )
        if not 0 < len(self._paused) < self._num_threads:
            return

        description = f"only {len(self._paused)} of {self._num_threads} threads can be in the forward pass at a time"
        others = [thread for thread in self._get_threads() if thread is not caller]
        blocked = [thread for thread in others if not self._is_paused(thread)]
        if not others:
            description = "the calling thread trains, and no other thread is running"
            hint = "Pass the function itself, as in Thread(target=worker, args=(…,)), and call start(), not run()."
        elif len(others) < self._num_threads or not blocked:
            hint = "Start all num_threads threads before you join the first one, and give each of them batches."
        else:
            description += f"; another one waits{_locate(blocked[0])}"
            hint = "Hogwild! is lock-free. A lock around the step makes the threads train one after another."
        self.fail(Problem(description, hint))
        self._skipped.update(blocked)

    def _take_turns(self, caller: threading.Thread) -> None:
        """Resume the paused threads in order, until all threads have ended or are blocked."""
        while self._wait_until(lambda: bool(self._paused) or not self._get_threads()) and self._paused:
            thread = self._resume_next()
            if not thread.is_alive():
                caller.join(JOIN_SECONDS)  # Exposes a function that joins only some of its threads.

        if caller.is_alive():
            places = [_locate(thread) for thread in self._get_threads() if thread is not caller]
            place = next(filter(None, places), _locate(caller))
            hint = "Every thread must end when the batches run out. For example, get() on an empty queue never returns."
            self.fail(Problem(f"deadlock: no thread can continue, and one waits{place}", hint))

    def _resume_next(self) -> threading.Thread:
        """Let the next thread run until it pauses, ends or blocks, and return it."""
        thread, turn = self._paused.popleft()
        turn.set()
        if not self._wait_until(lambda: self._is_paused(thread) or not thread.is_alive()):
            # This is no problem yet: a thread that has no batches left may wait for the others.
            self._blocked_at[thread] = _locate(thread)
            self._skipped.add(thread)
        return thread

    def _wait_until(self, is_done: Callable[[], bool]) -> bool:
        """Wait for a condition. Return False if all threads are blocked before it holds."""
        idle_polls = 0
        previous = None
        while not is_done():
            if time.monotonic() > self._deadline:
                raise TimeoutError
            if idle_polls >= (BLOCKED_POLLS if self.failure is None else BLOCKED_POLLS_AFTER_FAILURE):
                return False
            self._wakeup.wait(POLL_SECONDS)
            self._wakeup.clear()
            positions = [(frame.f_code, frame.f_lasti) for frame in map(_get_frame, self._get_threads()) if frame]
            idle_polls = idle_polls + 1 if positions == previous else 0
            previous = positions
        return True

    def _cancel(self) -> None:
        """End the remaining threads by waking them, so that `_trace` can raise `Canceled` in each."""
        self._is_canceled = True
        for _ in range(BLOCKED_POLLS):
            threads = self._get_threads()
            if not threads:
                return
            for thread in threads:
                frame = _get_frame(thread)
                # Queues, events, barriers and semaphores all block here. A plain lock cannot be interrupted.
                if frame is not None and frame.f_code is threading.Condition.wait.__code__:
                    waiter = frame.f_locals.get("waiter")
                    if waiter is not None and waiter.locked():
                        waiter.release()
            time.sleep(POLL_SECONDS)
        self.has_leaked = True

    def _get_threads(self) -> list[threading.Thread]:
        return [thread for thread in threading.enumerate() if thread not in self._unrelated]

    def _is_paused(self, thread: threading.Thread) -> bool:
        return any(paused is thread for paused, _ in self._paused.copy())


def _get_frame(thread: threading.Thread) -> FrameType | None:
    return sys._current_frames().get(thread.ident or 0)


def _locate(thread: threading.Thread) -> str:
    line = locate_line(thread)
    return f" in {line}" if line else ""
