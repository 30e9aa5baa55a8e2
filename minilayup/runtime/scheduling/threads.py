"""The threads of `minilayup.core.threads`, with time, pauses and warm-ups.

A `Program` is the function that one thread runs. Every wait (for time to pass, a queue, a barrier or a message) goes
through a `Clock`, so the same method runs in wall-clock time or in virtual time; `clocks` implements both.
Every wait is also a cancellation point: it raises `Stop` once the run is stopped.
"""

import math
import threading
import time
from collections.abc import Callable
from dataclasses import InitVar, dataclass, field
from functools import partial
from typing import Any

import torch

from ...core.threads import Deadlock as Deadlock
from ...core.threads import Stop as Stop
from ...core.threads import ThreadGroup
from ...host.process_state import preserve_torch_state
from .launch_lock import LaunchLock
from .queues import Barrier, ClockQueue

TICK_SECONDS = 0.1


class ProgramError(RuntimeError):
    """The first exception in any thread of a run.

    The message names the worker, the thread and the step. ``__cause__`` is the original exception.
    """


@dataclass(eq=False)
class Program:
    """The function that one thread runs, with that thread's identity and state.

    A method sets ``worker``, ``body`` and ``group``. The engine and the clock manage the rest.

    Attributes:
        worker: Index of the worker that the thread belongs to, and its key in ``train(slow=...)``. A method with one
            worker and several threads, such as PD-ASGD, passes the thread's index instead.
        body: Function to run.
        group: Role of the thread, such as "worker", "forward" or "backward".
        index: Position among the threads of the run. Per-thread counters are indexed by it.
        seed: Seed of the thread's RNG on the virtual clock.
        step: Index of the batch in progress, for error messages.
        rng_state: The thread's RNG state on the virtual clock, carried from one segment (the part of a run between two
            checkpoints) to the next. None starts from ``seed``. The constructor takes it as ``stream``.
        baton: Lock that the thread waits on before it starts, and for its turn on the virtual clock.
        warm_up: Function that the thread runs before the clock starts, or None. Threads warm up one at a time.
        pass_seconds: How long a "forward" and a "backward" pass took alone on the GPU, if the warm-up measured it.
        cpu_seconds: CPU time that a thread on a GPU has spent in ``body``, once it has ended.
    """

    worker: int
    body: Callable[[], None]
    group: str = "worker"
    index: int = 0
    seed: int = 0
    step: int = 0
    stream: InitVar[Any] = None
    baton: threading.Lock = field(default_factory=threading.Lock, repr=False)
    warm_up: Callable[[], None] | None = field(default=None, repr=False)
    pass_seconds: dict[str, float] = field(default_factory=dict, init=False, repr=False)
    cpu_seconds: float = field(default=0.0, init=False, repr=False)

    def __post_init__(self, stream: Any) -> None:
        self.rng_state = stream

    def __str__(self) -> str:
        return f"worker {self.worker}, {self.group} thread {self.index}, step {self.step}"


class Clock(ThreadGroup):
    """The base class of thread schedulers: a `ThreadGroup` that runs `Program` objects and can be paused.

    A subclass defines how time passes.

    Attributes:
        unit: Name of the time unit, for display.
        started: Time at which the threads started, which is 0 unless they continue from a checkpoint.
        ended: Time at which the last thread ended, in this clock's seconds.
        thread_local: Thread-local storage whose ``program`` is the calling thread's `Program`.
        launch_lock: Lock with which the threads take turns to launch CUDA graphs and updates, or else a no-op.
        on_ready: Callback that `run` invokes after all threads have warmed up, just before the clock starts.
        on_end: Callback that `run` invokes after all threads have ended, even after an error.
        on_pause: Callback that `run` invokes on its calling thread after `pause`. It must lead to a call of `resume`.
    """

    unit = "s"
    error: ProgramError | None

    def __init__(self) -> None:
        super().__init__()
        self.started = 0.0
        self.ended = 0.0
        self.thread_local = threading.local()
        self.launch_lock = LaunchLock(is_enabled=False)

        self._barriers: list[Barrier] = []
        self._done = threading.Event()  # Set when all programs have ended.
        self._aborted = False
        self._warmed_up = threading.Semaphore(0)
        self.on_ready: Callable[[], None] = lambda: None
        self.on_end: Callable[[], None] = lambda: None

        self.on_pause: Callable[[], None] = self.resume
        self._paused_at = [math.inf]  # Clock time of the current pause. Processes replace the list by shared memory.
        self._poll_seconds = TICK_SECONDS
        self._resumed = threading.Condition()
        self._attention = threading.Event()  # Wakes the caller of run() for a pause or the end.

    @property
    def program(self) -> Program:
        """The `Program` of the calling thread."""
        return self.thread_local.program  # type: ignore[no-any-return]

    @property
    def has_ended(self) -> bool:
        """Whether no thread is left. Delayed messages may still be delivered."""
        return self._alive == 0

    def now(self) -> float:
        """Return the seconds since the start of the run (virtual seconds on the virtual clock)."""
        raise NotImplementedError

    def continue_at(self, seconds: float) -> None:
        """Start the clock at ``seconds`` instead of 0, to resume from a checkpoint. Call it before `run`."""
        raise NotImplementedError

    def sleep(self, seconds: float) -> None:
        """Suspend the calling thread for ``seconds``."""
        raise NotImplementedError

    def block(self, key: object) -> None:
        self.launch_lock.leave()
        super().block(key)

    def sleep_until(self, time: float) -> None:
        """Suspend the calling thread until the clock reaches ``time``, unless it already has."""
        if (remaining := time - self.now()) > 0:
            self.sleep(remaining)

    def call_later(self, seconds: float, action: Callable[[], None]) -> None:
        """Schedule ``action``, such as the delivery of a message, to run after ``seconds``.

        Actions that are pending when the run ends are still executed, unless the run was stopped.
        """
        raise NotImplementedError

    def queue(self, producers: int = 1) -> ClockQueue[Any]:
        """Create a FIFO queue between threads, which closes once each of its ``producers`` has closed it."""
        return ClockQueue(self, producers)

    def barrier(self, parties: int) -> Barrier:
        """Create a barrier for ``parties`` threads, which shrinks when one of them ends."""
        barrier = Barrier(self, parties)
        self._barriers.append(barrier)
        return barrier

    @property
    def is_paused(self) -> bool:
        """Whether time stands still, between `pause` and `resume`."""
        return self._paused_at[0] != math.inf

    def pause(self) -> None:
        """Stop time, and have `run` call ``on_pause``. Each thread halts at its next `wait_while_paused`."""
        if not self.is_paused:
            self._paused_at[0] = self.now()
        self._attention.set()

    def count_paused_time(self) -> None:
        """Count the current pause, if any, as training time up to now, because a GPU was still training."""

    def resume(self) -> None:
        """Let time and the halted threads continue where they were paused."""
        with self._resumed:
            self._paused_at[0] = math.inf
            self._resumed.notify_all()

    def wait_while_paused(self) -> None:
        """Block the calling thread until the clock is no longer paused."""
        while self._paused_at[0] != math.inf:
            self.check()
            self.launch_lock.leave()
            with self._resumed:
                if self.is_paused:
                    self._resumed.wait(self._poll_seconds)

    @preserve_torch_state()
    def run(self, programs: list[Program], tick: Callable[[], None] = lambda: None) -> None:  # type: ignore[override]
        """Run each `Program` in a new thread and wait until all have ended.

        No thread outlives this call, even after an exception or Ctrl-C, unless Ctrl-C follows the warning about a
        stuck thread. PyTorch's intra-op thread count and RNG state are restored.

        Args:
            programs: Programs to run, at least one.
            tick: Callback that the calling thread runs about ten times per second.

        Raises:
            ProgramError: If a program raises an exception. Only the first one is reported.
        """
        if not programs:
            raise ValueError("There are no programs to run. Pass at least one Program.")

        self._alive = len(programs)
        threads = []
        for program in programs:
            program.baton.acquire()  # Keeps the thread suspended until all threads have started.
            name = f"minilayup-{program.group}-{program.index}"
            threads.append(threading.Thread(target=self._run_program, args=(program,), name=name, daemon=True))

        try:
            for thread in threads:
                thread.start()
                self._warmed_up.acquire()
            if not self.stopped:
                self.on_ready()
        except BaseException:  # Thread limit or Ctrl-C. The threads that did start exit without running their bodies.
            self._aborted = True
            for program in programs:
                program.baton.release()
            self._join(threads)
            self.on_end()
            raise

        try:
            self._start_programs(programs)
            self._supervise(tick)
        except BaseException as error:  # Ctrl-C, or an exception in a callback.
            if not self._is_stuck:
                self._fail(error, "the calling thread")
                raise
            threads.clear()  # Give up on them, and raise the first error.
        finally:
            self._join(threads)
            self._on_run_end()
            self.on_end()
        if self.error is not None:
            raise self.error

    def _supervise(self, tick: Callable[[], None]) -> None:
        """Call ``on_pause`` and ``tick`` when they are due, until all programs have ended."""
        next_tick = time.monotonic() + TICK_SECONDS
        while not self._done.is_set():
            self._attention.wait(next_tick - time.monotonic())
            self._attention.clear()
            self._warn_if_stuck()
            if self.is_paused and not self.stopped:
                self.on_pause()
            if time.monotonic() >= next_tick and not self._done.is_set():
                tick()
                next_tick = time.monotonic() + TICK_SECONDS

    def _start_programs(self, programs: list[Program]) -> None:
        """Schedule the training threads, which have started and are suspended."""
        raise NotImplementedError

    def _on_program_start(self, program: Program) -> None:
        """Prepare the calling thread before it runs `Program.body`."""

    def _on_run_end(self) -> None:
        """Clean up after all threads have ended."""

    def _join(self, threads: list[threading.Thread]) -> None:
        """Wait until all threads have exited, even if a second Ctrl-C arrives before they count as stuck."""
        while True:
            try:
                for thread in threads:
                    while thread.is_alive():
                        thread.join(TICK_SECONDS)
                        self._warn_if_stuck()
                return
            except KeyboardInterrupt:
                if self._is_stuck:
                    return
                self.stop()

    def _fail(self, error: BaseException, location: str | None = None) -> None:
        """Stop the run with a `ProgramError` that names ``location``, by default the calling thread."""
        wrapped = ProgramError(f"{location or self.program}: {type(error).__name__}: {error}")
        wrapped.__cause__ = error
        super()._fail(wrapped)

    def _warm_up(self, program: Program) -> None:
        try:
            if program.warm_up is not None and not self.stopped:
                program.warm_up()
        except BaseException as error:
            self._fail(error, f"{program} (warm-up)")
        finally:
            program.warm_up = None  # The trace keeps the program, and must not keep the run's weights alive.
            self._warmed_up.release()

    def _run_program(self, program: Program) -> None:
        self.thread_local.program = program
        # Set per thread: the main thread's setting does not reach a thread whose first operation is a matmul.
        torch.set_num_threads(1)
        self._warm_up(program)
        program.baton.acquire()
        if self._aborted:
            return

        self._run_thread(partial(self._run_body, program))
        if self._alive == 0:
            self._done.set()
            self._attention.set()

    def _run_body(self, program: Program) -> None:
        self._on_program_start(program)
        try:
            program.body()
        finally:
            self.launch_lock.leave()

    def _remove_thread(self) -> None:
        self.ended = self.now()
        for barrier in self._barriers:
            barrier.leave()
        super()._remove_thread()
