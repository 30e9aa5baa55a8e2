"""Each worker in a process of its own, over one shared memory; this process watches them.

Puts are one-sided, as between threads: a worker merges into its peer's layer, which lies in shared memory (on GPUs:
memory opened through CUDA IPC).  A worker that is killed or hangs is lost: asynchronous methods go on without it.
"""

from __future__ import annotations

import copy
import gc
import os
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from ...clocks import RealClock
from ...errors import ArgumentError, WorkerLost, choose, number
from ...gossip import write_off
from ...memory import SharedMemory
from ...methods.base import Method
from ...plan import Plan
from ...run import Diverged, Run
from ...threads import ProgramError
from ..gpu.streams import is_gpu, synchronize
from ..results.evaluate import Evaluator
from ..results.snapshot import Snapshot
from . import worker
from .assembly import Assembly
from .progress import bar
from .segments import Segment
from .shared_payload import Parcel
from .spawning import check_sendable, check_system, context_of, main_hidden, sharing_memory, suspects
from .watch import Watch

STARTING = 120.0  # seconds at least that workers have to get ready: a cold disk reads torch slowly
GRACE = 2.0  # seconds for a worker to end by itself once it is told to
INSTEAD = "use engine='threads'"
MORE_TIME = (
    " (if it was only slow, as a first step is that compiles or fills a cache: engine=lu.Processes(patience=...) waits "
    "longer)"
)


@dataclass(frozen=True)
class Processes:
    """Each worker is a process; seconds are seconds.

    Args:
        start: "forkserver": a helper process that has imported torch is copied for each worker, in a moment; it waits
            for the next run and ends with Python.  "spawn": each worker starts Python anew, in seconds.  Default:
            forkserver, but spawn where CUDA is used.
        patience: seconds without a sign of life after which a worker counts as hung.
    """

    start: str | None = None
    patience: float = 60.0

    def __post_init__(self) -> None:
        check_system(INSTEAD)
        if self.start is not None:
            choose("start", self.start, ("forkserver", "spawn"))
        number("patience", self.patience, 0, open_low=True)


def run_in_processes(
    plan: Plan, kind: Processes, progress: bool, watch: Callable[[Watch], None] | None, segment: Segment
) -> tuple[Run, Evaluator]:
    """Let one process for each worker run to its end."""
    on_gpu = is_gpu(plan.devices[0])
    exchange = plan.method.exchange_rule()
    if on_gpu and exchange.in_order and not exchange.waits and not plan.method.synchronous:
        raise ArgumentError(
            f"{plan.method} counts masses when a merge is launched, and between processes nothing puts the merges on a "
            "GPU in that order: use engine='threads', or exchange='average'"
        )
    context = context_of(kind.start or ("spawn" if on_gpu else "forkserver"))
    model = copy.deepcopy(plan.model).cpu() if on_gpu else plan.model  # the weights are in shared memory
    sent = replace(plan, model=model, task=replace(plan.task, model=model, accuracy=None, test=plan.task.train))
    own_main = check_sendable(sent)
    gc.collect()  # earlier runs are cycles of objects, and hold shared memory until they are found
    sizes = _build(plan)[0].memory.sizes()
    with tempfile.TemporaryDirectory(prefix="minilayup-", ignore_cleanup_errors=True) as folder:
        blocks = {device: torch.zeros(size, dtype=torch.uint8, device=device) for device, size in sizes.items()}
        with sharing_memory(INSTEAD):
            blocks["cpu"].share_memory_()
        run, evaluator = _build(plan, SharedMemory(blocks, f"{folder}/lock", fresh=True), segment.until)
        segment.begin(run, evaluator)
        synchronize(plan.devices)  # no worker can wait for this process's streams
        crew = Crew(run, evaluator, kind, Path(folder), plan.method, own_main)
        crew.lost.update(run.lost)
        shown = bar(run.budget.samples, "samples", plan.method.name, progress)
        watched = Watch(run, evaluator)
        try:
            with main_hidden(not own_main), sharing_memory(INSTEAD):  # the data go there when a worker is sent them
                parcel = Parcel(sent)
                for rank in range(plan.method.workers):
                    if rank not in crew.lost:
                        stream = segment.streams.get(str(rank))
                        left = {
                            "stream": None if stream is None else bytes(stream),
                            "worker": run.random(rank).getstate(),
                        }
                        crew.start(context, rank, parcel, blocks, {**left, "until": segment.until})
            crew.begin(segment.seconds)
            while crew.at_work:
                crew.look()
                if segment.stopped:
                    run.budget.close()
                shown.update(run.samples - shown.n)
                if watch is not None:
                    watch(watched)
        finally:
            shown.close()
            crew.end()
        crew.collect()
        if len(crew.lost) == plan.method.workers:
            raise WorkerLost(f"all workers were lost: {crew.lost}")
        segment.streams, segment.seconds = crew.streams, run.clock.ended
        return run, evaluator


def _build(plan: Plan, memory: SharedMemory | None = None, until: int | None = None) -> tuple[Run, Evaluator]:
    whole = Assembly(plan, RealClock(), memory, until)
    whole.programs()  # makes the replicas; nobody runs them here
    return whole.run, whole.evaluator


class Crew:
    """The processes of one run, and what is heard of them.

    Attributes:
        at_work: workers that have not said they are done.
        lost: worker -> why.
    """

    def __init__(
        self, run: Run, evaluator: Evaluator, kind: Processes, folder: Path, method: Method, own_main: bool
    ) -> None:
        self.run, self.evaluator, self.kind, self.folder, self.method = run, evaluator, kind, folder, method
        self._own_main = own_main
        self.at_work: set[int] = set()
        self.lost: dict[int, str] = {}
        self._processes: dict[int, Any] = {}
        self._pipes: dict[int, Connection] = {}
        self._ready: set[int] = set()
        self._begun = False
        self.streams: dict[str, Any] = {}  # torch's random stream in each process

    def start(self, context: Any, rank: int, parcel: Parcel, blocks: dict[str, Tensor], left: dict[str, Any]) -> None:
        """Start one worker; ``left`` says how the segment before has left it, and when this one ends."""
        ours, theirs = context.Pipe()
        arguments = (dict(os.environ), rank, parcel, blocks, str(self.folder), theirs, left)
        process = context.Process(target=worker.main, args=arguments, name=f"minilayup-{rank}")
        process.start()
        theirs.close()
        self._processes[rank], self._pipes[rank] = process, ours
        self.at_work.add(rank)

    def begin(self, seconds: float) -> None:
        """Wait until all are ready, and let the clock go on for all from so many seconds."""
        deadline = time.perf_counter() + max(STARTING, self.kind.patience)
        while not self._ready >= self.at_work:
            self.look()
            if time.perf_counter() > deadline:
                raise WorkerLost(f"workers {sorted(self.at_work - self._ready)} were not ready in time")
        self._begun = True
        start = time.perf_counter() - seconds
        self.run.clock.continue_at(0.0)
        for program in self.run.trace.programs:
            self.run.seen[program.index] = seconds
        self.run.clock.start_at(start)  # type: ignore[attr-defined]
        for rank in sorted(self.at_work):
            self._tell(rank, start)

    def look(self) -> None:
        """Wait a moment for news; hear who is done, who failed, who is gone, who hangs; collect snapshots."""
        pipes = {self._pipes[rank]: rank for rank in self.at_work}
        for pipe in wait(list(pipes), timeout=0.05):
            assert isinstance(pipe, Connection)
            self._hear(pipes[pipe], pipe)
        if self._begun:
            self._check_patience()
        self.collect()

    def _hear(self, rank: int, pipe: Connection) -> None:
        try:
            kind, *said = pipe.recv()
        except (EOFError, OSError):
            self._processes[rank].join(GRACE)
            self._lose(rank, _how(self._processes[rank].exitcode))
            return
        if kind == "ready":
            self._ready.add(rank)
        elif kind == "done":
            self.at_work.discard(rank)
            for program, recorded in said[0]["recorded"].items():
                self.run.trace.absorb(program, recorded)
            self.run.clock.ended = max(self.run.clock.ended, said[0]["ended"])
            self.streams[str(rank)] = list(said[0]["stream"])
            self.run.random(rank).setstate(said[0]["worker"])
        else:
            self._failed(rank, *said)

    def _failed(self, rank: int, text: str, cause: BaseException | None, where: str) -> None:
        """A worker's own exception; but if a peer has died, that is the reason."""
        if self.method.synchronous:
            deadline = time.perf_counter() + 1
            others = [r for r in self.at_work if r != rank]
            while time.perf_counter() < deadline:
                for other in others:
                    code = self._processes[other].exitcode
                    if code:  # who ends with a word, also that of an error, ends with 0
                        self._lose(other, _how(code))
                time.sleep(0.02)
        if isinstance(cause, Diverged):
            raise cause
        error = ProgramError(text)
        if cause is None:
            cause = RuntimeError("the worker's traceback:\n" + where)
        raise error from cause

    def _lose(self, rank: int, why: str) -> None:
        who = f"worker {rank} (process {self._processes[rank].pid}) {why}"
        self.at_work.discard(rank)
        self.run.gone[rank] = 1
        living = [worker for worker, gone in enumerate(self.run.gone) if not gone]
        mass = write_off(self.run.transport.exchange.ledger, 1, living)
        if len(self.run.replicas) > 1:
            why += f"; its mass, {mass:.3g} a layer, is written off"
        self.lost[rank] = self.run.lost[rank] = why
        if rank not in self._ready:
            raise WorkerLost(f"{who} before it had begun{suspects(self._own_main)}")
        if self.method.synchronous:
            raise WorkerLost(f"{who}; a synchronous method cannot go on without it")

    def _check_patience(self) -> None:
        now, programs = self.run.clock.now(), self.run.trace.programs
        silent = {
            rank: min(now - self.run.seen[p.index] for p in programs if p.worker % self.run.workers == rank)
            for rank in self.at_work
        }
        if silent and max(silent.values()) > self.kind.patience:
            rank = max(silent, key=lambda worker: silent[worker])
            alike = [worker for worker in silent if silent[worker] > self.kind.patience / 2]
            if self.method.needs_processes and len(alike) > 1:  # DDP makes all wait before they have computed anything
                raise WorkerLost(
                    f"one of the workers {alike} hangs: no sign of life for {self.kind.patience:g} s{MORE_TIME}"
                )
            self._processes[rank].kill()
            self._processes[rank].join()
            self._lose(rank, f"gave no sign of life for {self.kind.patience:g} s{MORE_TIME}")

    def collect(self) -> None:
        """Hand the snapshots that workers have written to the evaluator."""
        for path in sorted(self.folder.glob("*.snapshot")):
            snapshot = Snapshot(**torch.load(path, weights_only=True))
            path.unlink()
            self.evaluator.evaluate(snapshot)

    def _tell(self, rank: int, what: object) -> None:
        try:
            self._pipes[rank].send(what)
        except OSError:  # it is gone; `look` hears of it
            pass

    def end(self) -> None:
        """Nobody is left when this returns: who does not end by itself is killed."""
        for rank in self.at_work:
            self._tell(rank, "stop")
        deadline = time.perf_counter() + GRACE
        for process in self._processes.values():
            process.join(max(0.0, deadline - time.perf_counter()) if self.at_work else None)
            if process.exitcode is None:
                process.kill()
                process.join()
        for pipe in self._pipes.values():
            pipe.close()


def _how(code: int | None) -> str:
    return f"was killed by signal {-code}" if code and code < 0 else f"ended without a word (exit code {code})"
