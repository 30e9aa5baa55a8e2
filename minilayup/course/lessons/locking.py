"""The test harness for exercise 03.2: workers that update shared numbers under locks, on the virtual clock."""

import inspect
import random
import sys
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from types import FrameType
from typing import Any, NamedTuple

from ...runtime.scheduling.clocks import VirtualClock
from ...runtime.scheduling.threads import Clock, Program
from ..exercise import LIBRARY_PATHS
from .checking import Problem, run_threads


class Lock:
    """A lock for threads on the virtual clock, implemented as a queue with one token.

    Other threads get to run after each `acquire` and `release`, as they may on a real machine.

    Args:
        clock: The virtual clock.
        on_switch: Callback that runs before other threads can.

    Attributes:
        holder: The thread that holds the lock, or None.
        waiting: The threads that are blocked on the lock.
    """

    def __init__(self, clock: Clock, on_switch: Callable[[], None]) -> None:
        self._clock = clock
        self._on_switch = on_switch
        self._tokens = clock.queue()
        self._tokens.put("token")
        self.holder: Program | None = None
        self.waiting: list[Program] = []

    def acquire(self, *args: object, **kwargs: object) -> bool:
        """Acquire the lock, blocking until it is free, and return True like `threading.Lock`."""
        if args or kwargs:
            raise TypeError("In this exercise, acquire() takes no arguments. It always waits until the lock is free.")
        self._on_switch()
        program = self._clock.program
        self.waiting.append(program)
        self._tokens.get()
        self.waiting.remove(program)
        self.holder = program
        self._clock.sleep(0)
        return True

    def release(self) -> None:
        """Release the lock."""
        if self.holder is not self._clock.program:
            raise RuntimeError("A worker released a lock that it does not hold.")
        self._on_switch()
        self.holder = None
        self._tokens.put("token")
        self._clock.sleep(0.01)  # A waiting thread acquires its locks and reads before this one continues.

    def __enter__(self) -> None:
        self.acquire()

    def __exit__(self, error_type: type[BaseException] | None, *details: object) -> None:
        if error_type is None:  # An exception ends the trial, and a release would hide who waits in a deadlock.
            self.release()


Update = Callable[..., Any]  # (i, j, w, locks, compute)
REAL_LOCKS = (type(threading.Lock()), type(threading.RLock()), threading.Condition, threading.Semaphore)
REAL_WAIT_HINT = "The check runs on the virtual clock, which cannot schedule it. Use only the given locks."
MAX_LINES = 20_000  # The student's lines per worker and schedule. A correct answer needs a few hundred.


class ScheduleOutcome(NamedTuple):
    """The result of one schedule. An update of a pair counts as two updates, one per number.

    Attributes:
        updates: The number of updates in the schedule.
        lost: The number of updates by which the final values are off, summed over the numbers.
        stale: The number of writes computed from outdated values.
        seconds: The duration in virtual seconds.
    """

    updates: int
    lost: int
    stale: int
    seconds: float


def run_schedule(update: Update, pairs: Sequence[Sequence[Sequence[int]]], seed: int | None) -> ScheduleOutcome:
    """Let workers update pairs of shared numbers with a student's function, and raise `Problem` if they cannot finish.

    Args:
        update: The student's function.
        pairs: For each worker, the index pairs that it updates.
        seed: The seed for random pauses between a worker's updates, or None for no pauses.
    """
    clock = VirtualClock()
    on_switch = partial(_require_unowned, _find_real_locks(update))
    locks = [Lock(clock, on_switch) for _ in range(4)]
    numbers = SharedNumbers(clock)
    calls = Counter[int]()  # Of `compute`, in each worker's current update.

    def compute(first: int, second: int) -> tuple[int, int]:
        """Decrement both numbers and return them. This takes one virtual second, in which other workers run."""
        worker = clock.program.worker
        calls[worker] += 1
        on_switch()
        numbers.begin(worker)
        clock.sleep(1.0)
        return first - 1, second - 1

    def work(worker: int) -> None:
        rng = random.Random(f"worker {worker} of {seed}")
        sys.settrace(_limit_lines(MAX_LINES))
        try:
            for i, j in pairs[worker]:
                if seed is not None:
                    clock.sleep(rng.random())
                update(i, j, numbers, locks, compute)
                if (count := calls.pop(worker, 0)) != 1:
                    hint = "Call compute(first, second) exactly once, with the values that you read."
                    raise Problem(f"an update calls compute {count} times", hint)
                for k, lock in enumerate(locks):
                    if lock.holder is clock.program:
                        hint = "Release every lock that you acquire."
                        raise Problem(f"after its update, worker {worker} still holds lock {k}", hint)
        finally:
            sys.settrace(None)

    if not run_threads(clock, [partial(work, worker) for worker in range(len(pairs))]):
        waits = sorted((program.worker, k) for k, lock in enumerate(locks) for program in lock.waiting)
        raise Problem(
            "deadlock: " + "; ".join(f"worker {worker} waits for lock {k}" for worker, k in waits),
            "Which locks does each worker hold while it waits, and in which order does it acquire them?",
        )

    touched = [k for updates in pairs for pair in updates for k in pair]
    lost = sum(abs(number + touched.count(k)) for k, number in enumerate(numbers))  # Each surviving update subtracts 1.
    return ScheduleOutcome(len(touched), lost, numbers.stale, clock.ended)


def _require_unowned(real_locks: dict[str, Any]) -> None:
    """Raise `Problem` if a worker gives way while it holds a real lock. One that guards a log is free by then."""
    for name, lock in real_locks.items():
        if threading.Condition(lock)._is_owned():  # type: ignore[attr-defined]
            raise Problem(f"a worker holds {name}", REAL_WAIT_HINT)


class SharedNumbers(list[int]):
    """A list of four shared numbers that counts stale writes.

    A write is stale if the number has been written since the writing worker read it.
    """

    def __init__(self, clock: Clock) -> None:
        super().__init__([0] * 4)
        self._clock = clock
        self._versions = [0] * 4
        self._reads: dict[tuple[int, int], int] = {}  # {(worker, index): version last read}
        self._used: dict[tuple[int, int], int] = {}  # {(worker, index): version used in the current computation}
        self.stale = 0

    def begin(self, worker: int) -> None:
        """Record which versions of the shared numbers a worker's computation starts from."""
        for k in range(4):
            self._used[worker, k] = self._reads.pop((worker, k), self._versions[k])

    def __getitem__(self, k: Any) -> Any:
        if isinstance(k, slice):
            return [self[index] for index in range(4)[k]]
        index = range(4)[k]
        self._reads[self._clock.program.worker, index] = self._versions[index]
        return super().__getitem__(index)

    def __setitem__(self, k: Any, value: Any) -> None:
        index = range(4)[k]
        self.stale += self._versions[index] > self._used.get((self._clock.program.worker, index), 0)
        self._versions[index] += 1
        super().__setitem__(index, value)


def _find_real_locks(update: Update) -> dict[str, Any]:
    """Return the locks of `threading` that a function refers to, by name."""
    if not inspect.isfunction(update):
        return {}
    variables = inspect.getclosurevars(update)
    values = {**variables.globals, **variables.nonlocals}
    return {name: value for name, value in values.items() if isinstance(value, REAL_LOCKS)}


def _limit_lines(lines: int) -> Callable[[FrameType, str, Any], Any]:
    """Return a `sys.settrace` function that breaks infinite loops by raising after ``lines`` executed lines."""
    remaining = lines

    def on_trace_event(frame: FrameType, event: str, value: Any) -> Any:
        nonlocal remaining
        if frame.f_code.co_filename.startswith(LIBRARY_PATHS):  # Printing an array takes thousands of lines.
            return None
        remaining -= 1
        if remaining < 0:
            raise RuntimeError(f"More than {lines:,} lines were executed. Look for a loop that never ends.")
        return on_trace_event

    return on_trace_event
