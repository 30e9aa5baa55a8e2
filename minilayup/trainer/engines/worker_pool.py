"""Supervision of worker processes: startup, failure detection and shutdown."""

import threading
import time
from contextlib import suppress
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, NoReturn

from torch import Tensor

from ...errors import WorkerLost, warn
from ...host.children import describe_exit, is_running
from ...host.packing import pack, unpack
from ...host.process_state import get_worker_environment
from ...host.shared_payload import ChildPickler, SharedPayload
from ...host.spawning import START_LOCK, StartArgument, hide_main_module, suggest_nccl_fix, suggest_startup_fixes
from ...loading.prefetcher import Prefetcher
from ...loading.remote import PrefetchServer
from ...runtime.run import Run
from ...runtime.scheduling.clocks import RealClock, make_pause_state
from ...runtime.scheduling.threads import ProgramError
from . import worker
from .assembly import get_worker_programs
from .segments import Segment

STARTUP_TIMEOUT = 120.0  # minimum seconds to wait for workers; importing PyTorch from a cold disk is slow
EXIT_TIMEOUT = 2.0  # seconds that a worker gets to exit before it is killed
PEER_FAILURE_TIMEOUT = 1.0  # seconds to look for a dead peer after a synchronous worker has raised an exception
PATIENCE_HINT = (
    "if it was only slow, for example while compiling or filling a cache in its first step, raise the timeout with "
    "engine=lu.Processes(patience=...)"
)


class WorkerPool:
    """The worker processes of one run, supervised by the parent process.

    Args:
        run: The parent's instance of the run, built over the shared memory.
        folder: Temporary directory shared with the workers.
        patience: Seconds without a heartbeat after which a worker is considered hung.
        imports_main: Whether workers import the user's script. Used to explain startup failures.

    Attributes:
        active: Ranks that have neither finished nor been lost.
        rng_states: The final RNG states of the finished workers, for `Segment.rng_states`.
    """

    def __init__(self, run: Run, folder: Path, patience: float, imports_main: bool) -> None:
        self.active: set[int] = set()
        self.rng_states: dict[str, Any] = {}
        self._run = run
        self._folder = folder
        self._patience = patience
        self._imports_main = imports_main
        self._processes: dict[int, BaseProcess] = {}
        self._pipes: dict[int, Connection] = {}
        self._state_pipes: dict[int, Connection] = {}
        self._state_source: int | None = None  # The worker that has last sent its model state.
        self._ready: set[int] = set()
        prefetcher = run.task.train._prefetcher
        self._server = PrefetchServer(prefetcher) if isinstance(prefetcher, Prefetcher) else None
        self._is_restart = False  # Whether the workers have started before, which rules out a mistake in the script.

    def start_processes(
        self, context: Any, payload: SharedPayload, blocks: dict[str, Tensor], segment: Segment
    ) -> None:
        """Start a process for every worker that has not failed earlier in the run.

        Args:
            context: The multiprocessing context.
            payload: The pickled `Plan`.
            blocks: The shared memory that holds the run's state, as one uint8 tensor per device.
            segment: The RNG states to resume from and the sample count to stop at.
        """
        run = self._run
        self._is_restart = segment.trace is not None
        pause_state = make_pause_state()
        assert isinstance(run.clock, RealClock)
        run.clock.share_pauses(pause_state)
        for rank in range(run.workers):
            if rank in run.failures:
                continue
            seed = run.seed * 1_000_003 + rank
            if str(rank) not in segment.rng_states:  # A worker that was lost must not repeat its first draws.
                seed += run.samples * run.workers
            config = worker.WorkerConfig(
                rank=rank,
                device=run.device(rank),
                seed=seed,
                payload=payload,
                blocks=blocks,
                folder=self._folder,
                until=segment.until,
                rng_states=segment.rng_states,
                peer_rng_state=run.random(rank).getstate(),
                pause_state=pause_state,
                trace_counts=run.trace.save(),
                model_states=pack(run.model_states.save(rank)),
                is_watched=segment.watch is not None,
                is_saved=segment.is_saved,
            )
            parent_pipe, child_pipe = context.Pipe()
            self._state_pipes[rank], state_pipe = context.Pipe()
            batch_pipe = None if self._server is None else self._server.connect()
            arguments = (StartArgument(config, get_worker_environment()), child_pipe, state_pipe, batch_pipe)
            process = context.Process(target=worker.main, args=arguments, name=f"minilayup-{rank}")
            with hide_main_module(True):
                process.start()
            for pipe in filter(None, arguments[1:]):
                pipe.close()

            self._processes[rank] = process
            self._pipes[rank] = parent_pipe
            self.active.add(rank)

    def wait_until_ready(self, segment: Segment) -> None:
        """Wait until all workers are ready to train, or the segment is stopped."""
        timeout = max(STARTUP_TIMEOUT, self._patience)
        deadline = time.perf_counter() + timeout
        while self.active - self._ready and not segment.stopped:
            self._receive_messages()
            if time.perf_counter() > deadline:
                raise WorkerLost(
                    f"Workers {sorted(self.active - self._ready)} did not start within {timeout:g} s. "
                    f"To wait longer, pass engine=lu.Processes(patience=...).{self._suggest_nccl_fix()}"
                )

    def start_training(self, seconds: float) -> None:
        """Start all workers together, with their clocks set to ``seconds``."""
        run = self._run
        assert isinstance(run.clock, RealClock)
        origin = time.perf_counter() - seconds
        run.clock.continue_at(0.0)  # the origin already accounts for the time before the checkpoint
        run.clock.start_at(origin)
        for program in run.trace.programs:
            run.heartbeats[program.index] = seconds
        for rank in sorted(self.active):
            self._send(rank, origin)

    def poll(self) -> None:
        """Wait briefly for worker messages, detect dead or hung workers, and evaluate the run if it is paused."""
        self._receive_messages()
        self._check_heartbeats()
        if self._run.clock.is_paused:
            self._fetch_model_state()
            self._run.clock.on_pause()

    def _fetch_model_state(self) -> None:
        """Get the model state of the lowest surviving worker for an evaluation, unless it has sent its final one."""
        run = self._run
        while (rank := next((r for r, is_lost in enumerate(run.is_lost) if not is_lost), None)) in self.active:
            if (state := self._ask(rank, "state")) is not None:
                run.model_states.load(unpack(state), is_update=rank == self._state_source)
                self._state_source = rank
                return

    def send_dataset(self, payload: SharedPayload | None) -> None:
        """Replace the training set of each worker of a paused run. None only refreshes its copies on GPUs."""
        for rank in sorted(self.active):
            if rank in self.active and isinstance(failure := self._ask(rank, payload or "refresh"), worker.Failed):
                self._on_failed(rank, failure)

    def _ask(self, rank: int, request: worker.Question) -> Any:
        """Return a paused worker's answer on its state pipe, or None if it finishes or is lost first."""
        pipe = self._state_pipes[rank]
        deadline = time.perf_counter() + self._patience
        # Sending a large request would block for as long as the worker hangs.
        threading.Thread(target=_send_bytes, args=[pipe, ChildPickler.dumps(request)], daemon=True).start()
        while rank in self.active:
            with suppress(EOFError, OSError):  # The worker has exited, and its other pipe says why.
                if pipe.poll(0.05):
                    return pipe.recv()
            self._receive_messages()
            if rank in self.active and time.perf_counter() > deadline:  # The run's clock stands still.
                self._kill_silent(rank)
        return None

    def shutdown(self) -> None:
        """Stop and join all worker processes, killing those that do not exit in time."""
        for rank in self.active:
            self._send(rank, "stop")
        if self._server is not None:
            self._server.close()

        deadline = time.perf_counter() + EXIT_TIMEOUT
        for process in self._processes.values():
            remaining = max(0.0, deadline - time.perf_counter())
            process.join(remaining if self.active else None)
            if process.exitcode is None:
                process.kill()
                process.join()
        # If the fork server has died, a running worker has an exit code too. It exits once its `Process` is freed.
        self._processes.clear()
        for pipe in (*self._pipes.values(), *self._state_pipes.values()):
            pipe.close()

    def _send(self, rank: int, message: object) -> None:
        with suppress(OSError):  # `poll` detects dead workers
            self._pipes[rank].send(message)

    def _receive_messages(self) -> None:
        ranks = {self._pipes[rank]: rank for rank in self.active}
        for pipe in wait(list(ranks), timeout=0.05):
            assert isinstance(pipe, Connection)
            self._receive(ranks[pipe])
        for rank in sorted(self.active):
            # The pipe of a dead worker stays open if the worker has forked a process, which inherits it.
            if self._has_exited(rank) and not self._pipes[rank].poll():
                self._mark_exited(rank)

    def _has_exited(self, rank: int) -> bool:
        process = self._processes[rank]
        assert process.pid is not None
        with START_LOCK:  # If the fork server has died, a running worker has an exit code too.
            return process.exitcode is not None and not is_running(process.pid)

    def _receive(self, rank: int) -> None:
        try:
            message = self._pipes[rank].recv()
        except EOFError, OSError:
            with START_LOCK:
                self._processes[rank].join(EXIT_TIMEOUT)
            self._mark_exited(rank)
            return

        if isinstance(message, worker.Ready):
            self._ready.add(rank)
        elif isinstance(message, worker.Progress):
            for thread_index, trace in message.traces.items():
                self._run.trace.absorb(thread_index, trace)
        elif isinstance(message, worker.Finished):
            self._on_finished(rank, message)
        else:
            self._on_failed(rank, message)

    def _on_finished(self, rank: int, report: worker.Finished) -> None:
        run = self._run
        self.active.discard(rank)
        for index, (trace, cpu_seconds) in report.threads.items():
            run.trace.absorb(index, trace)
            run.trace.programs[index].cpu_seconds = cpu_seconds
        for warning in report.warnings:
            warn(warning)
        run.model_states.load(unpack(report.model_states))
        run.clock.ended = max(run.clock.ended, report.seconds)
        run.random(rank).setstate(report.peer_rng_state)
        self.rng_states |= report.rng_states

    def _on_failed(self, rank: int, report: worker.Failed) -> NoReturn:
        """Raise a worker's exception in the parent, or `WorkerLost` if a dead peer made its collective fail."""
        if self._run.synchronous:
            deadline = time.perf_counter() + PEER_FAILURE_TIMEOUT
            while time.perf_counter() < deadline:
                for peer in self.active - {rank}:
                    with START_LOCK:
                        exit_code = self._processes[peer].exitcode
                    if exit_code:  # a worker that reports its outcome, even an exception, exits with 0
                        self._mark_exited(peer)
                time.sleep(0.02)

        raise ProgramError(report.message) from report.cause

    def _mark_exited(self, rank: int) -> None:
        self._mark_lost(rank, describe_exit(self._processes[rank].exitcode))

    def _mark_lost(self, rank: int, reason: str) -> None:
        """Remove a dead worker from the run, and raise `WorkerLost` if training cannot continue without it."""
        run = self._run
        self.active.discard(rank)
        description = f"Worker {rank} (process {self._processes[rank].pid}) {reason}"
        if rank not in self._ready and not self._is_restart:
            raise WorkerLost(f"{description} during startup{suggest_startup_fixes(self._imports_main)}")

        run.is_lost[rank] = 1
        survivors = [peer for peer, is_lost in enumerate(run.is_lost) if not is_lost]
        mass = run.transport.exchange.ledger.write_off(1, survivors)
        run.failures[rank] = reason
        if len(run.replicas) > 1:
            run.failures[rank] += f"; its push-sum weight, {mass:.3g} per layer, is written off"

        if run.synchronous:
            raise WorkerLost(f"{description}. A synchronous method cannot continue without it.")

    def _check_heartbeats(self) -> None:
        """Kill the worker with the oldest heartbeat if that heartbeat has timed out."""
        now = self._run.clock.now()
        silence = {rank: now - self._get_last_heartbeat(rank) for rank in self.active}
        if not silence or max(silence.values()) <= self._patience:
            return

        suspects = [rank for rank in silence if silence[rank] > self._patience / 2]
        if self._run.plan.method.needs_processes and len(suspects) > 1:
            # DDP blocks every worker before its forward pass, so the hung one cannot be identified.
            symptom = self._describe_silence()
            raise WorkerLost(f"One of the workers {suspects} is hung and {symptom}.{self._suggest_nccl_fix()}")

        self._kill_silent(max(silence, key=lambda rank: silence[rank]))

    def _kill_silent(self, rank: int) -> None:
        self._processes[rank].kill()
        self._processes[rank].join()
        self._mark_lost(rank, self._describe_silence())

    def _describe_silence(self) -> str:
        return f"sent no heartbeat for {self._patience:g} s ({PATIENCE_HINT})"

    def _suggest_nccl_fix(self) -> str:
        return suggest_nccl_fix(self._run.synchronous, self._run.device(0))

    def _get_last_heartbeat(self, rank: int) -> float:
        """Return the clock time of the latest heartbeat from any thread of a worker."""
        return max(self._run.heartbeats[program.index] for program in get_worker_programs(self._run, rank))


def _send_bytes(pipe: Connection, message: bytes | memoryview) -> None:
    with suppress(OSError):  # `poll` detects dead workers
        pipe.send_bytes(message)
