"""The two schedulers for training threads: wall-clock time and deterministic virtual time.

On the `RealClock`, threads run concurrently and the operating system decides how they interleave.

The `VirtualClock` is a discrete-event simulation with the same threads. Only the thread with the lowest virtual time
runs. Control can switch at every wait, also inside autograd hooks, so the order of operations and their results depend
only on the seed.
"""

import ctypes
import heapq
import itertools
import math
import os
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import nullcontext
from functools import cached_property
from typing import Any

import torch
from torch import Tensor

from ...core.threads import DEADLOCK_MESSAGE
from ...host.limits import cores
from .threads import Clock, Deadlock, Program, Stop


def make_pause_state() -> Tensor:
    """Create the shared memory for `RealClock.share_pauses`."""
    state = torch.tensor([math.inf, 0.0, 0.0], dtype=torch.float64)
    state.share_memory_()
    return state


def _keep_freed_memory() -> None:
    """Allocate and free a large block, so that glibc does not return the activations to the system after every step.

    glibc keeps twice as much free memory as the largest block freed so far (see M_MMAP_THRESHOLD in mallopt(3)), and
    a new process has freed no large block. A run may therefore keep 32 MB of freed memory per thread.
    """
    large_block = bytes(2**24)
    del large_block


class RealClock(Clock):
    """A clock that runs threads concurrently, in wall-clock time without the pauses.

    Attributes:
        rng_state: State of PyTorch's default generator, which all threads share. It is restored when `run` starts
            (unless it is None) and recorded when `run` ends, for checkpoints.
    """

    def __init__(self) -> None:
        super().__init__()
        self._shared_start: float | None = None
        self._excluded = [0.0]  # Total length of the completed pauses.
        self._counted_until = [0.0]  # The latest time that `count_paused_time` has added to the run.
        self._start = time.perf_counter()
        self.rng_state: Any = None
        self._stopping = threading.Event()
        self._delivery = DeliveryThread(self)
        _keep_freed_memory()

    def start_at(self, start: float) -> None:
        """Measure time from the ``time.perf_counter()`` value ``start``, so that the processes of one node agree."""
        self._shared_start = start
        self._start = start

    def now(self) -> float:
        while True:
            excluded = self._excluded[0]
            running = time.perf_counter() - self._start + self.started - excluded
            paused_at = self._paused_at[0]
            if excluded == self._excluded[0]:  # Otherwise a pause has ended between these reads.
                return running if running < paused_at else paused_at

    def share_pauses(self, state: Tensor) -> None:
        """Pause and resume together with the clocks of other processes, given one `make_pause_state` tensor for all."""
        values: Any = state.numpy().data
        self._paused_at = values[:1]
        self._excluded = values[1:2]
        self._counted_until = values[2:]
        self._poll_seconds = 0.001  # Another process cannot notify a waiting thread.

    def count_paused_time(self) -> None:
        if self._paused_at[0] != math.inf:
            self._counted_until[0] = time.perf_counter() - self._start + self.started - self._excluded[0]

    def resume(self) -> None:
        if self.is_paused:
            resumed_at = max(self._paused_at[0], self._counted_until[0])
            self._excluded[0] = time.perf_counter() - self._start + self.started - resumed_at
        super().resume()

    def continue_at(self, seconds: float) -> None:
        self.started = seconds

    def sleep(self, seconds: float) -> None:
        self.launch_lock.leave()
        end = self.now() + seconds
        while True:
            if self._stopping.wait(seconds):
                raise Stop
            self.wait_while_paused()
            seconds = end - self.now()  # Positive if the clock was paused in the meantime.
            if seconds <= 0:
                return

    def call_later(self, seconds: float, action: Callable[[], None]) -> None:
        self._delivery.send(self.now() + seconds, action)

    def stop(self) -> None:
        super().stop()
        self._stopping.set()

    def _start_programs(self, programs: list[Program]) -> None:
        self._start = time.perf_counter() if self._shared_start is None else self._shared_start
        if self.rng_state is not None:
            torch.default_generator.set_state(self.rng_state)
        for program in programs:
            program.baton.release()

    def _on_run_end(self) -> None:
        self._delivery.close()
        self.rng_state = torch.default_generator.get_state()


class DeliveryThread:
    """The background thread that delivers delayed messages on the real clock. It starts with the first message."""

    def __init__(self, clock: RealClock) -> None:
        self._clock = clock
        self._changed = threading.Condition()
        self._messages: list[tuple[float, int, Callable[[], None]]] = []  # Heap of (due time, order, action).
        self._order = itertools.count()
        self._thread: threading.Thread | None = None
        self._closing = False

    def send(self, at: float, action: Callable[[], None]) -> None:
        """Schedule ``action`` to run when the clock reaches ``at``."""
        with self._changed:
            heapq.heappush(self._messages, (at, next(self._order), action))
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="minilayup-delivery")
                self._thread.start()
            self._changed.notify()

    def close(self) -> None:
        """Deliver all pending messages, unless the run was stopped, and join the thread."""
        with self._changed:
            self._closing = True
            self._changed.notify()
        if self._thread is not None:
            self._thread.join()

    def _run(self) -> None:
        torch.set_num_threads(1)
        try:
            while (action := self._next()) is not None:
                action()
        except BaseException as error:
            self._clock._fail(error, "while delivering a message")

    def _next(self) -> Callable[[], None] | None:
        """Wait until the next delayed message is due, and return the function that delivers it.

        Return None if the clock has stopped, or if this thread is closing and no messages remain.
        """
        with self._changed:
            while not self._clock.stopped:
                if self._messages:
                    due, _, action = self._messages[0]
                    remaining = due - self._clock.now()
                    if self._closing or remaining <= 0:
                        heapq.heappop(self._messages)
                        return action
                    self._changed.wait(max(remaining, 0.001) if self._clock.is_paused else remaining)
                elif self._closing:
                    break
                else:
                    self._changed.wait()
            return None


class VirtualClock(Clock):
    """A deterministic clock that runs one thread at a time: the one with the lowest virtual time, FIFO on ties.

    Each thread has a separate RNG state, which is swapped into PyTorch's default generator while the thread runs.

    Attributes:
        on_advance: Callback that receives the time to which the clock is about to advance while threads remain. It
            returns the time after which it wants to be called again.
    """

    unit = "virtual s"

    def __init__(self) -> None:
        super().__init__()
        self.lock = nullcontext()  # type: ignore[assignment]  # Only one thread runs at a time.
        self._waiting: dict[object, deque[Program]] = {}
        self._time = 0.0
        self.on_advance: Callable[[float], float] = lambda time: math.inf
        self._notify_after = 0.0
        self._order = itertools.count()
        # Heap of (due time, order, program to resume or action to call).
        self._ready: list[tuple[float, int, Program | Callable[[], None]]] = []

    def now(self) -> float:
        return self._time

    def sleep(self, seconds: float) -> None:
        self.check()
        wake_time = self._time + seconds
        if self._ready:
            next_due, _, _ = self._ready[0]
            if next_due <= wake_time:
                heapq.heappush(self._ready, (wake_time, next(self._order), self.program))
                self._switch()
                return
        self._advance(wake_time)  # Nothing is due earlier, so this thread keeps running.

    def _advance(self, time: float) -> None:
        if time > self._notify_after and self._alive and not self.stopped:
            self._notify_after = self.on_advance(time)
        self._time = time

    def continue_at(self, seconds: float) -> None:
        self.started = self._time = seconds

    def call_later(self, seconds: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._ready, (self._time + seconds, next(self._order), action))

    def block(self, key: object) -> None:
        self.check()
        waiting = self._waiting.setdefault(key, deque())
        waiting.append(self.program)
        try:
            self._switch()
        except Deadlock:
            waiting.remove(self.program)
            raise

    def wake(self, key: object) -> None:
        for program in self._waiting.pop(key, ()):
            self._resume(program)

    def _start_programs(self, programs: list[Program]) -> None:
        for program in programs:
            self._resume(program)
        first = self._next()
        assert first is not None
        first.baton.release()

    def _on_program_start(self, program: Program) -> None:
        if program.rng_state is None:
            torch.default_generator.manual_seed(program.seed)
        else:
            torch.default_generator.set_state(program.rng_state)
        if hasattr(os, "sched_setaffinity"):
            # Only one thread runs at a time, so pin all to one core. A switch across cores costs more than most layers.
            os.sched_setaffinity(0, self._cores)

    @cached_property
    def _cores(self) -> set[int]:
        """The affinity of all threads: the first one's core. The kernel prefers an idle one, which spreads runs."""
        allowed = set(cores())
        current = ctypes.CDLL(None).sched_getcpu()
        return {current} if current in allowed else allowed  # Some containers report a core outside the affinity mask.

    def _resume(self, program: Program) -> None:
        heapq.heappush(self._ready, (self._time, next(self._order), program))

    def _switch(self) -> None:
        """Yield to the thread that is due next, and wait until the calling thread is scheduled again."""
        current = self.program
        successor = self._next()
        if successor is None:
            raise Deadlock(DEADLOCK_MESSAGE)
        if successor is not current:
            rng_state = torch.default_generator.get_state()
            successor.baton.release()
            current.baton.acquire()
            torch.default_generator.set_state(rng_state)
        self.check()

    def _remove_thread(self) -> None:
        super()._remove_thread()
        self.program.rng_state = torch.default_generator.get_state()
        successor = self._next()
        if successor is None and self._alive and not self.stopped:
            self._fail(Deadlock(f"A thread has ended. {DEADLOCK_MESSAGE}"))
            successor = self._next()
        if successor is not None:
            successor.baton.release()

    def _next(self) -> Program | None:
        """Advance virtual time to the next scheduled thread, delivering any messages that are due before it.

        Returns:
            That thread's `Program`, or None if no thread can run.
        """
        while self._ready:
            due, _, entry = heapq.heappop(self._ready)
            self._advance(due)
            if isinstance(entry, Program):
                return entry
            if not self.stopped:
                try:
                    entry()
                except BaseException as error:
                    self._fail(error, "while delivering a message")
        if self.stopped:  # Resume the waiting threads one by one, so that each can raise Stop and exit.
            for waiting in self._waiting.values():
                if waiting:
                    return waiting.popleft()
        return None
