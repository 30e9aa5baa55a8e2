"""One worker for each rank that torchrun has started, on one machine or several.

The ranks share nothing.  Each tells the others how far it is, puts go over a `minilayup.runtime.multinode.transport.Wire`, and at
the end the lowest living rank gathers everything.  A rank that is killed, or whose machine is gone, is lost:
asynchronous methods go on without it.
"""

from __future__ import annotations

import os
import struct
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from ...budget import AnnouncedBudget, Budget
from ...clocks import RealClock
from ...errors import ArgumentError, WorkerLost, number
from ...gossip import write_off
from ...plan import Plan
from ...run import Diverged, Run
from ...threads import ProgramError
from ..checkpoint.buffers import numbers_of
from ..checkpoint.config import describe
from ..checkpoint.file import random_state
from ..comm.collectives import Meeting, RankMeeting
from ..engines.assembly import Assembly
from ..engines.process_state import seeded
from ..engines.progress import bar
from ..engines.segments import Segment, run_segments
from ..engines.watch import Watch
from ..results.result import Result
from .gather import Gathered, agree, pack, unpack
from .mesh import Mesh
from .process_group import group
from .rendezvous import Ranks, assemble
from .sockets import PULSE, Frame
from .transport import Wire

# Batches taken, samples and updates trained; batches begun and written by this rank; whether the budget is closed.
NEWS = struct.Struct("<6q")
FOLLOWED = "could not go on: "  # how the reason of a rank begins that ends because of another one
GRACE = 2.0  # seconds for a program to notice that it cannot go on


@dataclass(frozen=True)
class Torchrun:
    """Each worker is a rank that torchrun has started; seconds are seconds.

    Args:
        start: seconds for all ranks to be there.
        silence: seconds without any byte from a rank after which it is lost.
        patience: seconds without a batch after which a rank counts as hung, says so to the others, and ends.
    """

    start: float = 120.0
    silence: float = 6.0
    patience: float = 60.0

    def __post_init__(self) -> None:
        for name in ("start", "silence", "patience"):
            number(name, getattr(self, name), 0, open_low=True)


def run_on_hosts(
    plan: Plan,
    kind: Torchrun,
    settings: dict[str, Any],
    save: Path | None,
    save_every: int | None,
    state: dict[str, Any] | None,
    progress: bool,
    watch: Callable[[Watch], None] | None,
) -> Result:
    """Run this rank's part of a plan; every rank returns the result.

    Raises:
        ArgumentError: for what cannot work, or if the ranks were not started with the same arguments.
        WorkerLost: if ranks are missing at the start, or are lost and the method cannot go on without them.
    """
    ranks = Ranks.from_environment()
    plan = _placed(plan, ranks)
    store, mesh = assemble(ranks, kind.start, kind.silence)
    try:
        _agree(mesh, plan, kind)
        own = seeded(plan.seed * 1_000_003 + ranks.rank, plan.devices)  # each rank drops out others than its peers
        with own, group(plan.method, ranks, store, mesh, plan.devices[0], 2 * kind.patience):
            host = Host(plan, kind, mesh, progress and ranks.rank == 0, watch)
            return run_segments(plan, repr(kind), settings, host.run_segment, save, save_every, state)
    except WorkerLost as error:
        mesh.close(f"{FOLLOWED}{error}")
        raise
    except BaseException as error:
        mesh.close(f"ended with {type(error).__name__}: {error}")
        raise
    finally:
        mesh.close()


class Host:
    """This rank's part of a run."""

    def __init__(
        self, plan: Plan, kind: Torchrun, mesh: Mesh, progress: bool, watch: Callable[[Watch], None] | None
    ) -> None:
        self.plan, self.kind, self.mesh, self.rank = plan, kind, mesh, mesh.rank
        self._progress, self._watch = progress, watch
        self._heard = [[0, 0, 0] for _ in range(mesh.ranks)]  # taken, samples and updates of each rank
        self._begun = [0] * mesh.ranks  # forward passes that each rank has computed
        self._told = b""
        self._alone_since: float | None = None  # when the last word came of the first rank that was lost
        self.run: Run
        self.evaluator: Gathered

    def _assembly(self, clock: RealClock, until: int | None) -> Assembly:
        """The same run on every rank.  The replicas of the others have no numbers here."""
        mesh, synchronous = self.mesh, self.plan.method.synchronous
        return Assembly(
            self.plan,
            clock,
            until=until,
            devices=[self.plan.devices[0] if rank == self.rank else torch.device("meta") for rank in range(mesh.ranks)],
            budget=Budget if synchronous else partial(AnnouncedBudget, rank=self.rank, ranks=mesh.ranks),
            meeting=partial(RankMeeting, self.rank) if synchronous else Meeting,
            transport=partial(Wire, mesh),
            evaluator=partial(Gathered, mesh=mesh),
        )

    def run_segment(self, segment: Segment) -> tuple[Run, Gathered]:
        """Run one segment, and gather what the ranks have."""
        clock, rank, mesh = RealClock(), self.rank, self.mesh
        whole = self._assembly(clock, segment.until)
        run, evaluator = whole.run, whole.evaluator
        assert isinstance(evaluator, Gathered) and isinstance(run.transport, Wire)
        programs = [p for p in whole.programs() if p.worker % run.workers == rank]
        if len(run.replicas) != run.workers:
            raise ArgumentError(
                f"{self.plan.method}: {run.workers} workers share {len(run.replicas)} replica, so they need common "
                "memory: use engine='threads' or 'processes'. Over machines LayUp, SyncSGD and DDP can run"
            )
        self._take_up(segment)
        segment.begin(run, evaluator)
        run.transport.replica = run.replicas[rank]
        self.run, self.evaluator = run, evaluator  # now: until here the mesh tells its late news to the segment before
        mesh.on[PULSE], mesh.on_lost, mesh.beat = self._hear, self._lose, self._news
        for lost, why in dict(mesh.lost).items():  # since the ranks have met, or in an earlier segment
            self._lose(lost, why)
        if run.synchronous and self._losses_within(0):
            raise WorkerLost(self._without())
        if "process" in segment.streams:
            clock.stream = segment.streams["process"]
        mesh.decide(b"", lambda reports: b"", self.kind.start)  # all can take a put now
        clock.start_at(time.perf_counter())
        for program in programs:
            run.seen[program.index] = segment.seconds
        shown = bar(run.budget.samples, "samples", self.plan.method.name, self._progress)
        watched = Watch(run, evaluator)

        def tick() -> None:
            mesh.check()
            if segment.stopped:
                run.budget.close()
            shown.update(run.samples - shown.n)
            self._check_programs([p.index for p in programs])
            if evaluator.leads:
                evaluator.merge(at_end=False)
            if self._watch is not None:
                self._watch(watched)

        try:
            clock.run(programs, tick)
        except ProgramError as error:
            if isinstance(error.__cause__, Diverged):
                raise error.__cause__ from None
            if self._losses_within(GRACE):
                raise WorkerLost(self._without()) from error
            raise
        finally:
            shown.close()
        if run.synchronous and self._losses_within(0):
            raise WorkerLost(self._without())
        mesh.send_all(Frame(PULSE, data=self._pulse()))  # the last news, before the last put is declared
        run.transport.finish()
        mesh.beat = lambda: None
        segment.seconds, segment.streams = clock.ended, {"process": clock.stream}
        self._gather(segment, evaluator)
        return run, evaluator

    # -- how far everybody is ----------------------------------------------------------------------------------------
    def _own(self) -> tuple[int, int, int]:
        """Batches taken, samples and updates trained by this rank (by all: where rank 0 counts for all)."""
        run = self.run
        if run.identical:
            return (run.budget.taken, run.samples, run.updates) if self.rank == 0 else (0, 0, 0)
        written = run.replicas[self.rank].batches
        taken = run.budget.own if isinstance(run.budget, AnnouncedBudget) else run.budget.taken if self.rank == 0 else 0
        return taken, written * run.budget.batch_size, written

    def _news(self) -> bytes | None:
        """What is new since the last time; called by the mesh's thread."""
        before, self._told = self._told, self._pulse()
        return self._told if self._told != before else None

    def _pulse(self) -> bytes:
        self._begun[self.rank] = self.evaluator.trained()[1]
        written = self.run.replicas[self.rank].batches
        return NEWS.pack(*self._own(), self._begun[self.rank], written, self.run.budget.closed)

    def _hear(self, peer: int, frame: Frame) -> None:
        *counts, self._begun[peer], batches, closed = NEWS.unpack(frame.data)
        taken, samples, updates = (now - before for now, before in zip(counts, self._heard[peer]))
        self._heard[peer] = counts
        if isinstance(self.run.budget, AnnouncedBudget):
            self.run.budget.hear(taken)
        else:
            self.run.budget.follow(counts[0])
        self.run.hear(peer, samples, updates, batches)
        if closed:
            self.run.budget.close()

    # -- who is lost -------------------------------------------------------------------------------------------------
    def _lose(self, peer: int, why: str) -> None:
        """Called by the mesh's thread."""
        self.run.gone[peer] = 1
        self.run.lost.setdefault(peer, why)
        assert isinstance(self.run.transport, Wire)
        self.run.transport.forget(peer)
        self._alone_since = self._alone_since or self.mesh.heard(peer)

    def _without(self) -> str:
        first = {peer: why for peer, why in self.run.lost.items() if not why.startswith(FOLLOWED)} or self.run.lost
        lost = "; ".join(f"rank {peer} {why}" for peer, why in sorted(first.items()))
        return f"{lost}; {self.plan.method.name} cannot go on without it"

    def _losses_within(self, seconds: float) -> bool:
        """Whether a synchronous method has lost a rank, or loses one within so many seconds."""
        return self.run.synchronous and self.mesh.wait(lambda: bool(self.run.lost), seconds)

    def _check_programs(self, programs: list[int]) -> None:
        """End this process if a program can neither go on nor be woken: it waits for a rank that is lost, or hangs."""
        if self.run.synchronous and self._alone_since and time.monotonic() - self._alone_since > GRACE:
            self._leave(self._without(), FOLLOWED + self._without())
        silent = self.run.clock.now() - min(self.run.seen[index] for index in programs)
        behind = [self.rank]
        if self.run.synchronous and self.mesh.ranks > 1:  # the others wait; in DDP a forward pass may do so, too
            behind = [rank for rank in self.mesh.living if self._begun[rank] < max(self._begun)]
        if silent > self.kind.patience and self.rank in behind:
            others = " and ".join(f"rank {rank}" for rank in behind if rank != self.rank)
            why = f"hangs{f' or waits for {others}' if others else ''}: no batch for {self.kind.patience:g} s"
            self._leave(f"rank {self.rank} {why}", why)

    def _leave(self, said: str, told: str) -> None:
        """Say why, tell the peers, and end the process: nothing else can."""
        sys.stderr.write(f"minilayup: {said}\n")
        sys.stderr.flush()
        self.mesh.close(told)
        os._exit(1)

    # -- from segment to segment -------------------------------------------------------------------------------------
    def _take_up(self, segment: Segment) -> None:
        """Each rank goes on from its own numbers."""
        if segment.state is None:
            return
        own = segment.state["ranks"].get(str(self.rank))
        if own is None:
            raise ArgumentError(
                f"rank {self.rank} was lost when this run was saved, and its replica with it: it cannot go on"
            )
        segment.state = {**segment.state, **own}
        self._heard = [list(counts) for counts in own["heard"]]

    def _gather(self, segment: Segment, evaluator: Gathered) -> None:
        """The leader gets every rank's numbers; all agree on how the segment has ended."""
        run = self.run
        own = {
            "memory": numbers_of(run), "trace": run.trace.save(), "streams": segment.streams, "heard": self._heard,
            "workers": [random_state(run.random(worker)) for worker in range(run.workers)],
        }  # fmt: skip
        mine: dict[str, Any] = {
            "report": evaluator.report(),
            "own": own,
            "seconds": segment.seconds,
            "stopped": segment.stopped,
        }

        def absorb(reports: dict[int, bytes]) -> bytes:
            said = {rank: unpack(packed) for rank, packed in reports.items() if rank != self.rank}
            for rank, theirs in sorted(said.items()):
                evaluator.absorb(rank, theirs["report"])
            self._write_off()
            evaluator.merge(at_end=True)
            segment.ranks = {str(rank): theirs["own"] for rank, theirs in said.items()}
            everyone = [*said.values(), mine]
            how = {"seconds": max(s["seconds"] for s in everyone), "stopped": any(s["stopped"] for s in everyone)}
            return pack({**how, "samples": run.samples})

        verdict = unpack(self.mesh.decide(pack(mine), absorb, None))  # over a slow network it takes as long as it takes
        segment.seconds, segment.stopped = verdict["seconds"], verdict["stopped"]
        segment.ranks[str(self.rank)] = own
        run.clock.ended = segment.seconds

    def _write_off(self) -> None:
        run = self.run
        lost = [worker for worker, gone in enumerate(run.gone) if gone]
        if lost and not run.synchronous:
            living = [worker for worker, gone in enumerate(run.gone) if not gone]
            mass = write_off(run.transport.exchange.ledger, len(lost), living)
            whose = "its mass" if len(lost) == 1 else f"the mass of ranks {lost}"
            for worker in lost:
                run.lost[worker] = f"{run.lost[worker].split('; ')[0]}; {whose}, {mass:.3g} a layer, is written off"


def _placed(plan: Plan, ranks: Ranks) -> Plan:
    """The plan as this rank sees it: its own replica is here, the others are not."""
    if plan.method.workers != ranks.ranks:
        raise ArgumentError(
            f"{plan.method} has {plan.method.workers} workers, but the launcher has started {ranks.ranks} processes: "
            "one rank is one worker"
        )
    if plan.method.common_memory:
        raise ArgumentError(
            f"{plan.method}: its workers look at one another's steps in common memory, which ranks do not have: use "
            "engine='threads' or 'processes'"
        )
    own = plan.devices[ranks.local % len(plan.devices)]
    return replace(plan, model=plan.model.to(own), devices=[own])


def _agree(mesh: Mesh, plan: Plan, kind: Torchrun) -> None:
    """All ranks must have been started with the same arguments."""
    weights = [tensor.detach() for tensor in (*plan.model.parameters(), *plan.model.buffers())]
    values = (plan.samples, plan.seconds, plan.target, plan.batch_size, plan.seed, plan.every, plan.layers)
    said = {
        "method": repr(describe(plan.method)), "rule": repr(describe(plan.rule)),
        "budget, batch size or seed": repr(values), "task": repr(plan.task.recipe or plan.task.name),
        "number of training rows": str(len(plan.task.train)),
    }  # fmt: skip
    agree(mesh, said, weights, kind.start)
