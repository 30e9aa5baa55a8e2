"""One rank's part of a multi-node run: training its worker, sharing its progress and reacting to failures."""

import struct
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from typing import Any

from ...errors import WorkerLost
from ...host.process_state import get_library_rng_states, seeded, set_library_rng_states
from ...host.spawning import suggest_nccl_fix
from ...runtime.network.handshake import synchronize_ranks
from ...runtime.network.mesh import EXIT_SECONDS, SECONDARY_FAILURE, Mesh
from ...runtime.network.rendezvous import Deadline, Ranks, connect_ranks
from ...runtime.network.sockets import Frame, FrameType
from ...runtime.network.transport import MeshTransport
from ...runtime.run import Run
from ...runtime.scheduling.budget import RankBudget
from ...runtime.scheduling.threads import Program, ProgramError
from ..checkpoint.device_rng import get_device_rng_states, set_device_rng_states
from ..checkpoint.group import Group
from ..config.plan import Plan
from ..engines.assembly import Assembly, get_worker_programs
from ..engines.loading import load_first_batches
from ..engines.segments import Segment
from .engine import Torchrun, report_startup_errors
from .evaluation import RankClock
from .gather import DistributedEvaluator
from .hangs import HangDetector
from .process_group import ensure_process_group
from .rank_state import Counts, assemble_rank, save_rank_state, update_peer_counts
from .rejoin import rejoin_lost_ranks
from .startup import check_method, check_rank_state, check_replica_count, describe_shared_settings

PROGRESS_FORMAT = struct.Struct("<4q")  # The three `Counts`, and whether the rank's budget is closed.
FAILURE_GRACE_SECONDS = 2.0  # Time for the mesh and a blocked collective to both notice a lost rank.
UNREACHABLE_SECONDS = 6.0  # The default time after which a host that does not answer counts as lost.
# PyTorch's default for gloo. Lost and hung ranks are detected earlier, so this only ends a deadlock.
COLLECTIVE_TIMEOUT = 1800.0


@contextmanager
def start_rank(
    plan: Plan, engine: Torchrun, save_every: int | None, state: dict[str, Any] | None
) -> Iterator[RankRunner]:
    """Connect to the other ranks and yield this rank's runner. On exit, report any error to them and disconnect.

    Args:
        plan: The validated training configuration, restricted to this rank's device.
        engine: The engine with its timeouts.
        save_every: Samples between checkpoints, or None.
        state: Checkpoint contents to resume from, or None.

    Raises:
        ArgumentError: If the method does not support this engine or the ranks have different arguments.
        WorkerLost: If a rank fails to join.
    """
    ranks = Ranks.from_environment()
    check_method(plan.method, ranks.ranks)
    if state is not None:
        with report_startup_errors():
            check_rank_state(plan.method, state, ranks.rank)
    if plan.method.needs_processes:
        import_module("torch._dynamo")  # DDP imports it lazily, which can hold the GIL long enough to stop heartbeats.
    # Each rank draws different dropout masks, and one that rejoins does not repeat those of its first batches.
    seed = plan.seed * 1_000_003 + ranks.rank + (0 if state is None else ranks.ranks * state["samples"])
    timeout = max(COLLECTIVE_TIMEOUT, 2 * engine.patience)

    store, mesh = connect_ranks(ranks, engine.start, engine.silence or UNREACHABLE_SECONDS)
    mesh.exit_after = EXIT_SECONDS
    if engine.silence is None:
        mesh.patience = max(engine.patience, UNREACHABLE_SECONDS)
    try:
        settings = describe_shared_settings(plan, save_every, state)
        synchronize_ranks(mesh, settings, plan.model, engine.start)
        runner = RankRunner(plan, engine, mesh)
        with (
            seeded(seed, plan.devices),
            ensure_process_group(plan.method, ranks, store, mesh, device=plan.devices[0], timeout=timeout),
        ):
            yield runner
    except WorkerLost as error:
        mesh.close(f"{SECONDARY_FAILURE}{error}")
        raise
    except BaseException as error:
        mesh.close_with_error(error)
        raise
    finally:
        mesh.close()


class RankRunner(Group):
    """The driver of one rank's worker, which trains from checkpoint to checkpoint. `start_rank` creates it.

    Attributes:
        plan: The training configuration, restricted to this rank's device.
        run: The current `Run`, which is rebuilt after each checkpoint.
        evaluator: The evaluator of that run.
    """

    run: Run
    evaluator: DistributedEvaluator

    def __init__(self, plan: Plan, engine: Torchrun, mesh: Mesh) -> None:
        self.plan = plan
        self.mesh = mesh
        self.rank = mesh.rank
        self._engine = engine

        self._peer_counts = [Counts()] * mesh.ranks
        self._last_progress = b""
        self._first_failure_time: float | None = None  # Arrival of the last frame from the first lost rank.
        self._gathered_ranks = mesh.ranks  # Number of ranks in the last checkpoint.
        self._has_started = False
        self._start_deadline = Deadline(engine.start)
        self._needs_all_ranks = plan.method.synchronous
        mesh.poll_failure = self._poll_failure

    def run_segment(self, segment: Segment) -> DistributedEvaluator:
        """Train until the next checkpoint or the end of the run, then gather every rank's state on the leader rank."""
        segment.progress = segment.progress and self.rank == 0
        self._needs_all_ranks = self.plan.method.synchronous
        self._has_started = True
        if segment.state is not None and segment.is_resumed:
            segment.state = rejoin_lost_ranks(self.plan, segment.state, self.rank)

        clock = RankClock()
        assembly = self._set_up(segment, clock)
        programs = get_worker_programs(self.run, self.rank)
        load_first_batches(self.run)
        self._check_peers()
        clock.rng_state = segment.rng_states.get("process")

        clock.on_ready = partial(self._start_clock, segment, clock, programs)
        self._train(segment, programs)
        self._check_peers()

        # Peers must have the final counts by the time they learn that this rank has finished.
        self.mesh.send_all(Frame(FrameType.PROGRESS, data=self._encode_progress()))
        batches = self.evaluator.finish()
        self._transport.finish()
        self.mesh.poll_progress = None
        if not self.run.synchronous:
            # A lost rank's last report may have reached only some ranks, and its last batch was never completed.
            for peer in dict(self.mesh.lost):
                counts = Counts.from_batches(batches[peer], self.plan.batch_size)
                update_peer_counts(self.run, self._peer_counts, peer, counts)

        segment.seconds = clock.ended
        segment.rng_states = {
            "process": clock.rng_state,
            "libraries": get_library_rng_states(),
            "devices": get_device_rng_states(self.plan.devices),
        }
        self._gather(segment)
        self.evaluator.gather = partial(self._gather, segment)
        self._needs_all_ranks = False  # The leader has all that it needs to save the checkpoint.
        if segment.until is not None or segment.state is not None:
            assembly.warn_about_replaced_state()
        return self.evaluator

    def all_gather(self, value: Any) -> list[Any]:
        """Return the plain values that all live ranks pass, in rank order. A slow disk may delay one for any time."""
        return list(self.mesh.all_gather(value).values())

    def gather_again(self) -> None:
        """Send the state of all live ranks to the successor of a lost leader."""
        self.evaluator.gather()

    @property
    def is_evicted(self) -> bool:
        """Whether the other ranks have declared this rank lost."""
        return self.mesh.eviction_reason is not None

    @property
    def _transport(self) -> MeshTransport:
        assert isinstance(self.run.transport, MeshTransport)
        return self.run.transport

    def _set_up(self, segment: Segment, clock: RankClock) -> Assembly:
        """Build the `Run` and its programs for a `Segment`, and attach it to the `Mesh`."""
        mesh = self.mesh
        assembly = assemble_rank(self.plan, self.rank, clock, mesh, segment.until)
        run = assembly.run
        evaluator = assembly.evaluator
        assert isinstance(run.transport, MeshTransport)
        assert isinstance(evaluator, DistributedEvaluator)
        assembly.programs()
        check_replica_count(self.plan.method, len(run.replicas))

        if segment.state is not None:
            rank_state = segment.state["ranks"][str(self.rank)]
            segment.state = {**segment.state, **rank_state}  # The top level has the leader's entries.
            self._peer_counts = [Counts(*counts) for counts in rank_state["heard"]]
            segment.begin(evaluator)
            evaluator.start_interval(run.samples)  # In checkpoints of earlier releases, the ranks disagree.
            run.failures.clear()  # The ranks that are still lost are added below.
            run.is_lost[:] = [0] * run.workers
        else:
            segment.attach(evaluator)
        evaluator.check_peers = self._check_peers
        run.transport.replica = run.replicas[self.rank]

        # Switch only now: until the new run is complete, late frames must go to the previous segment's run.
        self.run = run
        self.evaluator = evaluator
        mesh.on[FrameType.PROGRESS] = self._on_progress
        mesh.on_lost = self._on_peer_lost
        mesh.poll_progress = self._poll_progress
        for peer, reason in dict(mesh.lost).items():  # Lost since the rendezvous, perhaps in an earlier segment.
            self._on_peer_lost(peer, reason)
        return assembly

    def _start_clock(self, segment: Segment, clock: RankClock, programs: list[Program]) -> None:
        """Wait until the threads of all ranks have warmed up, then start measuring time."""
        self.mesh.barrier(self._engine.start)  # No rank may send a layer before all can receive one.
        if segment.state is None:
            self.evaluator.evaluate_initial_weights()
        set_library_rng_states(segment.rng_states.get("libraries"))
        set_device_rng_states(self.plan.devices, segment.rng_states.get("devices"), self.run.samples)
        clock.start_at(time.perf_counter())
        # A model that is not thread-safe cannot be evaluated while one of its passes is halted.
        self.evaluator.can_pause_anywhere = self.plan.traits.is_thread_safe
        for program in programs:
            self.run.heartbeats[program.index] = segment.seconds

    def _train(self, segment: Segment, programs: list[Program]) -> None:
        """Run the worker's threads while the calling thread monitors them."""
        run = self.run
        hang_detector = HangDetector(run, programs, self._engine.patience)

        def on_tick() -> None:
            self._check_mesh()
            self._exit_if_blocked_by_lost_peer()
            if hang_detector.is_hung():
                reason = f"is hung (no batch for {self._engine.patience:g} s)"
                fix = "If a batch takes that long, increase Torchrun(patience=)."
                self.mesh.exit(f"Rank {self.rank} {reason}. {fix}", reason)
            report_progress()

        try:
            with segment.monitor(self.evaluator) as report_progress:
                run.clock.run(programs, on_tick)
        except ProgramError as error:
            if self._has_lost_required_peer(timeout=FAILURE_GRACE_SECONDS):
                raise WorkerLost(self._describe_lost_peers()) from error
            raise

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
        return PROGRESS_FORMAT.pack(*self._get_local_counts(), self.run.budget.closed)

    def _poll_progress(self) -> bytes | None:
        """Return this rank's encoded progress, or None if it has not changed. Runs on the `Mesh` network thread."""
        progress = self._encode_progress()
        if progress == self._last_progress:
            return None
        self._last_progress = progress
        return progress

    def _on_progress(self, peer: int, frame: Frame) -> None:
        """Add a peer's progress since its previous report to the run's totals. Runs on the `Mesh` thread."""
        *counts, is_closed = PROGRESS_FORMAT.unpack(frame.data)
        update_peer_counts(self.run, self._peer_counts, peer, Counts(*counts))
        if is_closed:
            self.run.budget.close()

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
        lost = {peer: reason for peer, reason in dict(self.mesh.lost).items() if reason}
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
                self.mesh.exit(str(error), reason="was evicted")
            raise

    def _exit_if_blocked_by_lost_peer(self) -> None:
        """Exit the process if a synchronous worker is still waiting for a failed rank after the grace period."""
        if not self.run.synchronous or self._first_failure_time is None:
            return
        if time.monotonic() - self._first_failure_time > FAILURE_GRACE_SECONDS:
            message = self._describe_lost_peers()
            self.mesh.exit(message, reason=SECONDARY_FAILURE + message)

    def _poll_failure(self) -> str | None:
        """Return why a synchronous method cannot continue, or None. Runs on the `Mesh` thread."""
        if self._needs_all_ranks and any(self.mesh.lost.values()):
            return self._describe_lost_peers()
        if self._needs_all_ranks and not self._has_started and self._start_deadline.is_expired:
            return (
                f"Could not create the torch.distributed process group within {self._engine.start:g} s. "
                "Check that the nodes can reach each other on any TCP port, or increase Torchrun(start=)."
                f"{suggest_nccl_fix(self.plan.method.synchronous, self.plan.devices[0])}"
            )
        return None

    # State between segments

    def _gather(self, segment: Segment) -> None:
        """Send this rank's state to the leader rank, and agree on the elapsed time."""
        run = self.run
        rank_state = save_rank_state(run, self._peer_counts, segment.rng_states)
        local_report: dict[str, Any] = {
            "evaluator": self.evaluator.make_report(),
            "state": rank_state,
            "seconds": segment.seconds,
        }

        def combine(reports: dict[int, Any]) -> dict[str, Any]:
            if run.synchronous and len(reports) < run.workers:  # Such a checkpoint could not be resumed.
                raise WorkerLost(self._describe_lost_peers())
            for rank, report in reports.items():
                if rank != self.rank:
                    self.evaluator.add_report(rank, report["evaluator"])
            self._write_off_lost_mass()
            self.evaluator.complete = True
            segment.ranks = {str(rank): report["state"] for rank, report in reports.items()}
            return {"seconds": max(report["seconds"] for report in reports.values()), "ranks": len(reports)}

        decision = self.mesh.agree(local_report, combine)
        segment.seconds = decision["seconds"]
        segment.ranks[str(self.rank)] = rank_state
        run.clock.ended = segment.seconds
        if decision["ranks"] < self._gathered_ranks and segment.until is not None:
            segment.until = min(segment.until, run.samples)  # A segment that falls short would end the run.
        self._gathered_ranks = decision["ranks"]

    def _write_off_lost_mass(self) -> None:
        """Renormalize the push-sum weights after rank failures, and add the lost amount to the failure reasons."""
        run = self.run
        lost = sorted(run.failures)
        if not lost or run.synchronous:
            return

        survivors = [worker for worker in range(run.workers) if worker not in lost]
        mass = run.transport.exchange.ledger.write_off(len(lost), survivors)
        subject = "its push-sum weight" if len(lost) == 1 else f"the push-sum weight of ranks {lost}"
        for worker in lost:
            run.failures[worker] = f"{self.mesh.lost[worker]}; {subject}, {mass:.3g} per layer, is written off"
