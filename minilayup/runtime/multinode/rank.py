"""One rank's part of a multi-node run: training its worker, sharing its progress and reacting to failures."""

from __future__ import annotations

import os
import struct
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, NoReturn

import torch

from ...budget import Budget, RankBudget
from ...errors import ArgumentError, SetupError, WorkerLost
from ...plan import Plan
from ...run import Diverged, Run
from ...threads import Program, ProgramError
from ..checkpoint.buffers import save_buffers
from ..checkpoint.file import random_state
from ..comm.collectives import Collectives, MultiNodeCollectives
from ..engines.assembly import Assembly
from ..engines.process_state import get_library_rng_states, seeded, set_library_rng_states
from ..engines.progress import progress_bar
from ..engines.segments import Segment
from ..engines.watch import Watch
from .evaluation import RankClock
from .gather import DistributedEvaluator
from .mesh import Mesh
from .process_group import ensure_process_group
from .rendezvous import Ranks, connect_ranks
from .serialization import list_weights, pack, unpack
from .sockets import Frame, FrameType
from .startup import check_method, check_replica_count, describe_shared_settings, synchronize_ranks
from .transport import MeshTransport

# The three `Counts`, the rank's forward passes and completed batches, and whether its budget is closed.
PROGRESS_FORMAT = struct.Struct("<6q")
SECONDARY_FAILURE = "stopped after another rank failed: "  # Prefix of an exit reason that is not the root cause.
FAILURE_GRACE_SECONDS = 2.0  # Time for the mesh and a blocked collective to both notice a lost rank.
HUNG_WITHOUT_SUSPECT = 3  # Multiple of `patience`. Collectives time out earlier, at twice its value.


class Counts(NamedTuple):
    """One rank's contribution to the batch, sample and update counts of a run."""

    batches_taken: int = 0
    samples: int = 0
    updates: int = 0


@contextmanager
def start_rank(
    plan: Plan,
    *,
    start_timeout: float,
    silence: float,
    patience: float,
    progress: bool,
    watch: Callable[[Watch], None] | None,
) -> Iterator[RankRunner]:
    """Connect to the other ranks and yield this rank's runner. On exit, report any error to them and disconnect.

    Args:
        plan: The validated training configuration.
        start_timeout: Seconds to wait for all ranks to join.
        silence: Heartbeat timeout in seconds.
        patience: Seconds without a batch before this rank considers itself hung.
        progress: Whether rank 0 shows a progress bar.
        watch: Callback that is called periodically during training, or None.
    """
    ranks = Ranks.from_environment()
    check_method(plan.method, ranks.ranks)
    device = plan.devices[ranks.local % len(plan.devices)]
    plan = replace(plan, model=plan.model.to(device), devices=[device])

    store, mesh = connect_ranks(ranks, start_timeout, silence)
    try:
        synchronize_ranks(mesh, describe_shared_settings(plan), list_weights(plan.model), start_timeout)
        with (
            seeded(plan.seed * 1_000_003 + ranks.rank, plan.devices),  # Each rank draws different dropout masks.
            ensure_process_group(plan.method, ranks, store, mesh, device=device, timeout=2 * patience),
        ):
            yield RankRunner(plan, mesh, start_timeout=start_timeout, patience=patience, progress=progress, watch=watch)
    except WorkerLost as error:
        mesh.close(f"{SECONDARY_FAILURE}{error}")
        raise
    except BaseException as error:
        mesh.close_with_error(error)
        raise
    finally:
        mesh.close()


class RankRunner:
    """The driver of one rank's worker, which trains from checkpoint to checkpoint. `start_rank` creates it.

    Attributes:
        plan: The training configuration, restricted to this rank's device.
        run: The current `Run`, which is rebuilt after each checkpoint.
        evaluator: The evaluator of that run.
    """

    run: Run
    evaluator: DistributedEvaluator

    def __init__(
        self,
        plan: Plan,
        mesh: Mesh,
        *,
        start_timeout: float,
        patience: float,
        progress: bool,
        watch: Callable[[Watch], None] | None,
    ) -> None:
        self.plan = plan
        self.mesh = mesh
        self.rank = mesh.rank
        self._start_timeout = start_timeout
        self._patience = patience
        self._show_progress = progress and mesh.rank == 0
        self._watch = watch

        self._peer_counts = [Counts()] * mesh.ranks
        self._forward_passes = [0] * mesh.ranks
        self._last_progress = b""
        self._first_failure_time: float | None = None  # Arrival of the last frame from the first lost rank.

    def run_segment(self, segment: Segment) -> tuple[Run, DistributedEvaluator]:
        """Train until the next checkpoint or the end of the run, then gather every rank's state on the leader rank.

        Returns:
            This rank's `Run`, and the evaluator that holds its test scores.
        """
        clock = RankClock()
        assembly, programs = self._set_up(segment, clock)
        self._check_peers()
        if "process" in segment.rng_states:
            clock.rng_state = segment.rng_states["process"]

        self.mesh.barrier(self._start_timeout)  # No rank may send a layer before all can receive one.
        if segment.state is None:
            self.evaluator.evaluate_initial_weights()
        set_library_rng_states(segment.rng_states.get("libraries"))
        clock.start_at(time.perf_counter())
        # A model that is not thread-safe cannot be evaluated while one of its passes is halted.
        self.evaluator.can_pause_anywhere = self.plan.traits.is_thread_safe
        for program in programs:
            self.run.heartbeats[program.index] = segment.seconds
        self._train(segment, programs)
        self._check_peers()

        # Peers must have the final counts by the time they learn that this rank has finished.
        self.mesh.send_all(Frame(FrameType.PROGRESS, data=self._encode_progress()))
        self.evaluator.finish()
        self._transport.finish()
        self.mesh.poll_progress = None

        segment.seconds = clock.ended
        segment.rng_states = {"process": clock.rng_state, "libraries": get_library_rng_states()}
        self._gather(segment)
        if segment.until is not None or segment.state is not None:
            assembly.warn_about_replaced_state()
        return self.run, self.evaluator

    @property
    def _transport(self) -> MeshTransport:
        assert isinstance(self.run.transport, MeshTransport)
        return self.run.transport

    def _set_up(self, segment: Segment, clock: RankClock) -> tuple[Assembly, list[Program]]:
        """Build the `Run` for a `Segment`, attach it to the `Mesh` and return this rank's `Program` objects."""
        mesh = self.mesh
        synchronous = self.plan.method.synchronous

        # Every rank builds the same run. Remote replicas are placeholders without storage.
        devices = [torch.device("meta")] * mesh.ranks
        devices[self.rank] = self.plan.devices[0]
        assembly = Assembly(
            self.plan,
            clock,
            until=segment.until,
            devices=devices,
            budget=Budget if synchronous else partial(RankBudget, rank=self.rank, ranks=mesh.ranks),
            meeting=partial(MultiNodeCollectives, self.rank, evaluate_every=self.plan.every)
            if synchronous
            else Collectives,
            transport=partial(MeshTransport, mesh),
            evaluator=partial(DistributedEvaluator, mesh=mesh),
        )
        run = assembly.run
        assert isinstance(run.transport, MeshTransport)
        assert isinstance(assembly.evaluator, DistributedEvaluator)
        programs = [program for program in assembly.programs() if program.worker % run.workers == self.rank]
        check_replica_count(self.plan.method, len(run.replicas))

        if segment.state is not None:
            segment.state = self._select_rank_state(segment.state)
            segment.begin(run, assembly.evaluator)
            assembly.evaluator.start_interval(run.samples)  # In checkpoints of earlier releases, the ranks disagree.
        assembly.evaluator.check_peers = self._check_peers
        run.transport.replica = run.replicas[self.rank]

        # Switch only now: until the new run is complete, late frames must go to the previous segment's run.
        self.run = run
        self.evaluator = assembly.evaluator
        mesh.on[FrameType.PROGRESS] = self._on_progress
        mesh.on_lost = self._on_peer_lost
        mesh.poll_progress = self._poll_progress
        for peer, reason in dict(mesh.lost).items():  # Lost since the rendezvous, perhaps in an earlier segment.
            self._on_peer_lost(peer, reason)
        return assembly, programs

    def _train(self, segment: Segment, programs: list[Program]) -> None:
        """Run the worker's threads while the calling thread monitors them."""
        run = self.run
        bar = progress_bar(run.budget.samples, "samples", self.plan.method.name, self._show_progress)
        watch = Watch(run, self.evaluator)

        def on_tick() -> None:
            self._check_mesh()
            if segment.stopped:
                run.budget.close()
            bar.update(run.samples - bar.n)
            self._exit_if_blocked_by_lost_peer()
            self._exit_if_hung(programs)
            if self._watch is not None:
                self._watch(watch)

        try:
            run.clock.run(programs, on_tick)
        except ProgramError as error:
            if isinstance(error.__cause__, (Diverged, SetupError)):
                raise error.__cause__ from None
            if self._has_lost_required_peer(timeout=FAILURE_GRACE_SECONDS):
                raise WorkerLost(self._describe_lost_peers()) from error
            raise
        finally:
            bar.close()

    # Progress

    def _get_local_counts(self) -> Counts:
        """Return this rank's batch, sample and update counts. In rounds, rank 0 takes the batches for all."""
        run = self.run
        if isinstance(run.budget, RankBudget):
            batches_taken = run.budget.local_batches
        else:
            batches_taken = run.budget.taken if self.rank == 0 else 0
        completed = run.replicas[self.rank].batches
        return Counts(batches_taken, samples=completed * run.budget.batch_size, updates=completed)

    def _encode_progress(self) -> bytes:
        _, forward_passes = self.evaluator.loss_totals()
        self._forward_passes[self.rank] = forward_passes
        completed = self.run.replicas[self.rank].batches
        return PROGRESS_FORMAT.pack(*self._get_local_counts(), forward_passes, completed, self.run.budget.closed)

    def _poll_progress(self) -> bytes | None:
        """Return this rank's encoded progress, or None if it has not changed. Runs on the `Mesh` network thread."""
        progress = self._encode_progress()
        if progress == self._last_progress:
            return None
        self._last_progress = progress
        return progress

    def _on_progress(self, peer: int, frame: Frame) -> None:
        """Add a peer's progress since its previous report to the run's totals. Runs on the `Mesh` thread."""
        batches_taken, samples, updates, forward_passes, completed, is_closed = PROGRESS_FORMAT.unpack(frame.data)
        previous = self._peer_counts[peer]
        self._peer_counts[peer] = Counts(batches_taken, samples, updates)
        self._forward_passes[peer] = forward_passes

        budget = self.run.budget
        if isinstance(budget, RankBudget):
            budget.add_remote_batches(batches_taken - previous.batches_taken)
        else:
            budget.advance_to(batches_taken)
        if self.run.identical:  # Each rank counts the samples of a whole round itself.
            self.run.replicas[peer].set_batch_count(completed)
        else:
            self.run.add_remote_progress(peer, samples - previous.samples, updates - previous.updates, completed)
        if is_closed:
            budget.close()

    # Failures

    def _on_peer_lost(self, peer: int, reason: str) -> None:
        """Record a failed peer rank and drop the messages in flight to it. Runs on the `Mesh` network thread."""
        self.run.is_lost[peer] = 1
        self.run.failures.setdefault(peer, reason)
        self._transport.drop_peer(peer)
        if self._first_failure_time is None:
            self._first_failure_time = self.mesh.get_last_received(peer)

    def _describe_lost_peers(self) -> str:
        """Return an error message that names the ranks that failed first, if they are known."""
        lost = dict(self.run.failures)
        root_causes = {peer: reason for peer, reason in lost.items() if not reason.startswith(SECONDARY_FAILURE)}
        reasons = "; ".join(f"rank {peer} {reason}" for peer, reason in sorted((root_causes or lost).items()))
        return f"{self.plan.method.name} is synchronous and cannot continue: {reasons.removesuffix('.')}."

    def _has_lost_required_peer(self, timeout: float) -> bool:
        """Return whether a synchronous method has lost a rank, waiting up to ``timeout`` seconds to find out."""
        return self.run.synchronous and self.mesh.wait(lambda: bool(self.run.failures), timeout)

    def _check_peers(self) -> None:
        """Raise `WorkerLost` if a synchronous method has lost a rank."""
        if self._has_lost_required_peer(timeout=0):
            raise WorkerLost(self._describe_lost_peers())

    def _check_mesh(self) -> None:
        """Stop training if a message handler has raised or the other ranks have declared this rank failed."""
        try:
            self.mesh.check()
        except WorkerLost as error:
            if self.run.synchronous:
                # Raising would wait for the worker, which gloo can block on a closed connection until its timeout.
                self._exit(str(error), reason="was evicted")
            raise

    def _exit_if_blocked_by_lost_peer(self) -> None:
        """Exit the process if a synchronous worker is still waiting for a failed rank after the grace period."""
        if not self.run.synchronous or self._first_failure_time is None:
            return
        if time.monotonic() - self._first_failure_time > FAILURE_GRACE_SECONDS:
            message = self._describe_lost_peers()
            self._exit(message, reason=SECONDARY_FAILURE + message)

    def _exit_if_hung(self, programs: list[Program]) -> None:
        """Exit the process if one of this rank's threads has made no progress for ``patience`` seconds."""
        idle_seconds = self.run.clock.now() - min(self.run.heartbeats[program.index] for program in programs)
        if idle_seconds <= self._patience:
            return

        suspects = [self.rank]
        if self.run.synchronous and self.mesh.ranks > 1:
            # The ranks that are ahead are only waiting. In DDP a forward pass can wait too, so several may be behind.
            most_passes = max(self._forward_passes)
            suspects = [rank for rank in self.mesh.live_ranks if self._forward_passes[rank] < most_passes]
        # If no rank is behind, the others may be paused for an evaluation, where no collective times out.
        if self.rank not in suspects and (suspects or idle_seconds <= HUNG_WITHOUT_SUSPECT * self._patience):
            return

        other_suspects = " and ".join(f"rank {rank}" for rank in suspects if rank != self.rank)
        state = f"is hung or waiting for {other_suspects}" if other_suspects else "is hung"
        reason = f"{state} (no batch for {self._patience:g} s)"
        self._exit(f"Rank {self.rank} {reason}. If a batch takes that long, increase Torchrun(patience=).", reason)

    def _exit(self, message: str, reason: str) -> NoReturn:
        """Print ``message``, send ``reason`` to the peers and exit, which is the only way to stop a blocked thread."""
        sys.stderr.write(f"minilayup: {message}\n")
        sys.stderr.flush()
        self.mesh.close(reason)
        os._exit(1)

    # State between segments

    def _select_rank_state(self, state: dict[str, Any]) -> dict[str, Any]:
        """Return the checkpoint with this rank's entries in place of the leader rank's."""
        rank_state = state["ranks"].get(str(self.rank))
        if rank_state is None:
            raise ArgumentError(
                f"The checkpoint has no replica for rank {self.rank}, which was lost before it was saved. "
                "Resume from a checkpoint that includes every rank, or start a new run."
            )
        self._peer_counts = [Counts(*counts) for counts in rank_state["heard"]]
        return {**state, **rank_state}

    def _gather(self, segment: Segment) -> None:
        """Send this rank's state to the leader rank, and agree on the elapsed time and any user interrupt."""
        run = self.run
        rank_state = {  # These keys are part of the checkpoint format.
            "memory": save_buffers(run),
            "trace": run.trace.save(),
            "streams": segment.rng_states,
            "heard": [list(counts) for counts in self._peer_counts],
            "workers": [random_state(run.random(worker)) for worker in range(run.workers)],
        }
        local_report: dict[str, Any] = {
            "evaluator": self.evaluator.make_report(),
            "state": rank_state,
            "seconds": segment.seconds,
            "stopped": segment.stopped,
        }

        def combine(payloads: dict[int, bytes]) -> bytes:
            remote_reports = {rank: unpack(payloads.pop(rank)) for rank in list(payloads) if rank != self.rank}
            for rank, report in sorted(remote_reports.items()):
                self.evaluator.add_report(rank, report["evaluator"])
            self._write_off_lost_mass()
            self.evaluator.complete = True
            segment.ranks = {str(rank): report["state"] for rank, report in remote_reports.items()}

            reports = [*remote_reports.values(), local_report]
            seconds = max(report["seconds"] for report in reports)
            stopped = any(report["stopped"] for report in reports)
            return pack({"seconds": seconds, "stopped": stopped})

        # No timeout: on a slow network, sending a replica can take arbitrarily long.
        payload = b"" if self.evaluator.is_leader else pack(local_report)
        decision = unpack(self.mesh.decide(payload, combine, limit=None))
        segment.seconds = decision["seconds"]
        segment.stopped = decision["stopped"]
        segment.ranks[str(self.rank)] = rank_state
        run.clock.ended = segment.seconds

    def _write_off_lost_mass(self) -> None:
        """Renormalize the push-sum weights after rank failures, and add the lost amount to the failure reasons."""
        run = self.run
        lost = [worker for worker, is_lost in enumerate(run.is_lost) if is_lost]
        if not lost or run.synchronous:
            return

        survivors = [worker for worker in range(run.workers) if worker not in lost]
        mass = run.transport.exchange.ledger.write_off(len(lost), survivors)
        subject = "its push-sum weight" if len(lost) == 1 else f"the push-sum weight of ranks {lost}"
        for worker in lost:
            reason, _, _ = run.failures[worker].partition("; ")  # Drop the amount that an earlier segment appended.
            run.failures[worker] = f"{reason}; {subject}, {mass:.3g} per layer, is written off"
