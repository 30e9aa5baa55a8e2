"""A scheduler that runs the threads of a student's function one at a time, so that a check is reproducible.

The check calls `ThreadStepper.pause` from code that it gives to the student, such as a model's ``forward``. All threads
must reach their first pause together, which proves that they are concurrent. After that they take turns, from one pause
to the next, so even a data race in the student's code cannot corrupt memory.
"""

import sys
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Any

from ..exercise import LIBRARY_PATHS, TIMEOUT_HINT
from .checking import Problem
from .thread_monitor import ThreadMonitor, describe_place

BLOCKED_POLLS = 40  # Fewer than the monitor's default, because a thread that computes counts as progress here.
BLOCKED_POLLS_AFTER_FAILURE = 1  # The verdict is known by then, and the threads only need to finish.
JOIN_SECONDS = 0.1  # Time for the student's function to return after one of its threads has ended.
TIMEOUT_SECONDS = 60.0

NOT_JOINED = "Call join() on every thread before you return. Otherwise the caller gets a partly trained model."


class ThreadStepper(ThreadMonitor):
    """A monitor that schedules the threads of one call of a student's function.

    Args:
        num_threads: The number of threads that must call `pause`.
        on_progress: Callback that a thread runs between instructions of the student's code. It may call `pause`.
        favor_joined: Whether a thread that is being joined gets every turn, so that it ends before the others.
    """

    def __init__(self, num_threads: int, on_progress: Callable[[], None], favor_joined: bool = False) -> None:
        super().__init__()
        self._stall_polls = BLOCKED_POLLS
        self._num_threads = num_threads
        self._on_progress = on_progress
        self._favored = self._joined if favor_joined else set()
        self._workers: set[threading.Thread] = set()  # The threads that have called `pause`.
        self._paused: list[threading.Thread] = []  # In the order of their next turn.
        self._skipped: set[threading.Thread] = set()  # Blocked threads, which must queue up again when they wake.
        self._blocked_at: dict[threading.Thread, str] = {}
        self._deadline = time.monotonic() + TIMEOUT_SECONDS
        self._has_returned = False

    def run(self, function: Callable[[], object]) -> None:
        """Call ``function`` in a new thread, and schedule the threads that it starts until all have ended.

        Afterward, `running` holds the threads that are blocked in a way that the monitor could not interrupt.
        """
        previous_trace = threading.gettrace()
        with self:
            threading.settrace(self._trace)
            try:
                caller = self.call(lambda: self._call(function))
                self._gather(caller)
                self._take_turns(caller)
            except TimeoutError:
                hint = f"Look for a loop that never ends. {TIMEOUT_HINT}"
                self.fail(Problem(f"it still runs after {TIMEOUT_SECONDS:g} s", hint))
            finally:
                threading.settrace(previous_trace)  # type: ignore[arg-type, unused-ignore]

    def fail(self, error: BaseException) -> None:
        """Record an error unless there is an earlier one. The threads continue, so that they release their locks."""
        if self.error is None:
            self.error = error
            self._stall_polls = BLOCKED_POLLS_AFTER_FAILURE

    def pause(self) -> None:
        """Suspend the calling thread until its next turn."""
        thread = threading.current_thread()
        self._workers.add(thread)
        if self._has_returned:
            self.fail(Problem("the function returned while its threads were still training", NOT_JOINED))
        self._wait_for_turn()

    def require_no_wait(self) -> None:
        """Record a problem if the calling thread has been blocked while another one was paused."""
        if (place := self._blocked_at.get(threading.current_thread())) is not None:
            hint = "Hogwild! is lock-free. Remove the lock or barrier, also if it covers only the update."
            self.fail(Problem(f"a thread waits for another thread's step{place}", hint))

    # -- In the student's threads --------------------------------------------------------------------------------------

    def _call(self, function: Callable[[], object]) -> None:
        function()
        self._has_returned = True
        if any(thread.is_alive() for thread in self._workers - {threading.current_thread()}):
            self.fail(Problem("the function returned while its threads were still running", NOT_JOINED))

    def _wait_for_turn(self) -> None:
        thread = threading.current_thread()
        self._paused.append(thread)
        self.block(lambda: thread not in self._paused)

    def _trace(self, frame: FrameType, event: str, value: Any) -> Any:
        if frame.f_code.co_filename.startswith(LIBRARY_PATHS):
            return None
        frame.f_trace_opcodes = True  # A lock can be acquired and released within one line.
        if event in ("line", "opcode", "return"):
            if threading.current_thread() in self._skipped:
                self._skipped.remove(threading.current_thread())
                self._wait_for_turn()
            self._on_progress()
        return self._trace

    # -- In the scheduler's thread -------------------------------------------------------------------------------------

    def _gather(self, caller: threading.Thread) -> None:
        """Wait until all threads have reached their first pause, and record a problem if they cannot."""
        if self._wait_for(lambda: len(self._paused) >= self._num_threads) or not self._paused:
            return

        description = f"only {len(self._paused)} of {self._num_threads} threads can be in a training step at a time"
        others = [thread for thread in self.running if thread is not caller]
        blocked = [thread for thread in others if thread not in self._paused]
        if len(others) < self._num_threads or not blocked:
            hint = (
                "num_threads threads must each have a batch at the same time. Print the size of each shard, and note "
                "that join() waits for a thread."
            )
        else:
            description += f"; another one waits{describe_place(blocked[0])}"
            hint = "Hogwild! is lock-free. A lock around the step makes the threads train one after another."
        self.fail(Problem(description, hint))
        self._skipped.update(blocked)

    def _take_turns(self, caller: threading.Thread) -> None:
        """Resume the paused threads in order, until all threads have ended or are blocked."""
        while self._wait_for(lambda: bool(self._paused)):
            thread = self._resume_next()
            if not thread.is_alive():
                caller.join(JOIN_SECONDS)  # Exposes a function that joins only some of its threads.

        if caller in self.running:
            places = [describe_place(thread) for thread in self.running if thread is not caller]
            place = next(filter(None, places), describe_place(caller))
            hint = "Every thread must end when the batches run out. For example, get() on an empty queue never returns."
            self.fail(Problem(f"deadlock: no thread can continue, and one waits{place}", hint))

    def _resume_next(self) -> threading.Thread:
        """Let the next thread run until it pauses, ends or blocks, and return it."""
        thread = max(self._paused, key=self._favored.__contains__)  # The first one, if none is favored.
        self._paused.remove(thread)
        self.notify()
        if not self._wait_for(lambda: thread in self._paused or not thread.is_alive()):
            # This is no problem yet: a thread that has no batches left may wait for the others.
            self._blocked_at[thread] = describe_place(thread)
            self._skipped.add(thread)
        return thread

    def _wait_for(self, is_done: Callable[[], bool]) -> bool:
        """Wait for a condition. Return False if all threads are blocked or have ended before it holds."""
        self.wait_until(lambda: is_done() or time.monotonic() > self._deadline)
        if time.monotonic() > self._deadline:
            raise TimeoutError
        return is_done()

    def _get_progress(self) -> object:
        """Also count a moving thread as progress, so that a long computation is not mistaken for a lock."""
        own = [sys._current_frames().get(thread.ident or 0) for thread in self.running]
        return super()._get_progress(), [(frame.f_code, frame.f_lasti) for frame in own if frame]
