"""Evaluation during a multi-node run: all ranks pause their clocks, and the leader scores their replicas.

The ranks of a synchronous method pause after the same step, so none waits in a ``torch.distributed`` call that could
time out. With an asynchronous method, the first rank that finds an evaluation due asks the others to pause at once.
All waiting happens in `Mesh.agree`, which continues without a lost rank.
"""

import math
from collections.abc import Callable
from dataclasses import asdict, replace
from typing import Any, NamedTuple

from ...runtime.network.mesh import Mesh
from ...runtime.network.sockets import Frame, FrameType
from ...runtime.network.transport import MeshTransport
from ...runtime.run import Run
from ...runtime.scheduling.clocks import RealClock
from ...weights.snapshot import Snapshot
from ..results.evaluate import Evaluator
from ..results.result import Point


class RankClock(RealClock):
    """A wall clock that can catch up with the other ranks' clocks during a pause."""

    def advance_to(self, seconds: float) -> None:
        """Move the time of the current pause forward to ``seconds``."""
        self._paused_at[0] = max(self._paused_at[0], seconds)


class Status(NamedTuple):
    """The progress of a paused run, as one rank knows it or combined over all ranks.

    Attributes:
        batches: Number of batches that each rank has completed.
        seconds: Training time.
        is_due: Whether the evaluation interval has passed.
        is_finished: Whether the training threads have ended, for a checkpoint or for good.
    """

    batches: list[int]
    seconds: float
    is_due: bool
    is_finished: bool


class RankEvaluator(Evaluator):
    """One rank's part in the evaluations during training. Every rank keeps the points, in case it becomes the leader.

    Args:
        run: This rank's run, which has a `RankClock` and a `MeshTransport`.
        mesh: This rank's connections.

    Attributes:
        check_peers: Callback that raises if the method cannot continue without a lost rank.
        can_pause_anywhere: Whether a peer's request halts the worker at once, rather than after its batch.
    """

    def __init__(self, run: Run, mesh: Mesh) -> None:
        super().__init__(run)
        self.check_peers: Callable[[], None] = lambda: None
        self.can_pause_anywhere = False
        self._mesh = mesh
        self._requested = 0  # The `Mesh.sequence` of the latest collective that a peer has asked this rank to join.
        self._agreed_samples = 0  # It can stay ahead of the local count, which may lack a lost rank's last report.
        mesh.on[FrameType.PAUSE] = self._on_request

    @property
    def is_leader(self) -> bool:
        """Whether this rank scores the replicas and calls ``on_evaluation``."""
        return self._mesh.leader == self._mesh.rank

    @property
    def is_due(self) -> bool:
        """Whether this rank must pause for an evaluation."""
        samples = self._get_position()
        is_ending = self._is_ending(max(samples, self._agreed_samples))
        return self._is_requested or (samples >= self._next_due and not is_ending)

    def on_pause(self) -> None:
        """Take part in an evaluation, and resume this rank's clock."""
        run = self.run
        if self.is_due:
            if not run.synchronous and not self._is_requested:
                self._mesh.send_all(Frame(FrameType.PAUSE, self._mesh.sequence + 1))
            status = self._join(run.clock.now(), is_finished=False)
            if run.synchronous:  # Waiting for the slowest rank is training time.
                assert isinstance(run.clock, RankClock)
                run.clock.advance_to(status.seconds)
                run.heartbeats[:] = [status.seconds] * len(run.heartbeats)
        run.clock.resume()

    def evaluate_initial_weights(self) -> None:
        """Compute the first point of a new run. All ranks must call this before they train."""
        self._evaluate_together(samples=0, updates=0, seconds=0.0)

    def finish(self) -> list[int]:
        """Keep taking part in evaluations after this rank's threads have ended, until those of all ranks have.

        Returns:
            The number of batches that each rank has completed, on which all ranks agree.
        """
        self.can_pause_anywhere = False
        while not (status := self._join(self.run.clock.ended, is_finished=True)).is_finished:
            pass
        return status.batches

    @property
    def _is_requested(self) -> bool:
        return self._requested > self._mesh.sequence

    def _get_position(self) -> int:
        """Return the run's sample count. For a synchronous method, it is the same on all ranks after the same step."""
        run = self.run
        if run.synchronous and not run.identical:
            return run.replicas[self._mesh.rank].batches * run.workers * run.budget.batch_size
        return run.samples

    def _on_request(self, peer: int, frame: Frame) -> None:
        self._requested = max(self._requested, frame.number)
        if self._is_requested and self.can_pause_anywhere:
            self.run.clock.pause()

    def _join(self, seconds: float, is_finished: bool) -> Status:
        """Wait until every live rank has paused or finished, and evaluate their replicas if that is due."""
        run = self.run
        assert isinstance(run.transport, MeshTransport)
        run.transport.flush()  # The average would miss a message in flight.
        batches = [replica.batches for replica in run.replicas]
        local = Status(batches, seconds, self._get_position() >= self._next_due, is_finished)
        status = Status(*self._decide(list(local), self._combine_statuses))

        updates = run.updates if run.identical else sum(status.batches)
        samples = run.samples if run.identical else updates * run.budget.batch_size
        self._agreed_samples = samples
        if status.is_due and (status.is_finished or not self._is_ending(samples)):
            self._evaluate_together(samples, updates, status.seconds)
        return status

    def _combine_statuses(self, reports: list[Any]) -> list[Any]:
        batches, seconds, is_due, is_finished = zip(*reports)
        return [[max(counts) for counts in zip(*batches)], max(seconds), any(is_due), all(is_finished)]

    def _evaluate_together(self, samples: int, updates: int, seconds: float) -> None:
        """Send this rank's replica to the leader, and adopt the resulting point and any decision to stop."""
        counted_batches = self._before[1]
        snapshot = replace(self.take_snapshot(ends_interval=True), samples=samples, updates=updates, seconds=seconds)
        report = {"snapshot": vars(snapshot), "batches": self._before[1] - counted_batches}

        known_points = len(self.points)
        decision = self._decide(report, self._evaluate_on_leader)
        if len(self.points) == known_points:
            self.points.append(Point(**decision["point"]))
        self.unscored = decision["unscored"]
        self.start_interval(samples)
        self.has_stopped_early = decision["stopped_early"]
        if decision["stop"]:
            self.run.budget.close()

    def _evaluate_on_leader(self, reports: list[dict[str, Any]]) -> dict[str, Any]:
        snapshot = combine_snapshots([Snapshot(**report["snapshot"]) for report in reports])
        batches = sum(report["batches"] for report in reports)
        loss_sum = sum(report["snapshot"]["loss"] * report["batches"] for report in reports if report["batches"])
        self.evaluate(replace(snapshot, loss=loss_sum / batches if batches else math.nan))
        return {
            "point": asdict(self.points[-1]),
            "unscored": self.unscored,
            "stop": self.run.budget.closed,
            "stopped_early": self.has_stopped_early,
        }

    def _decide(self, report: Any, combine: Callable[[list[Any]], Any]) -> Any:
        """Return the result of ``combine`` on the leader, which receives the reports in rank order."""

        def decide(reports: dict[int, Any]) -> Any:
            self.check_peers()
            return combine(list(reports.values()))

        # No timeout: neither an evaluation nor the transfer of a replica has a known duration.
        decision = self._mesh.agree(report, decide)
        self.check_peers()
        return decision


def combine_snapshots(parts: list[Snapshot]) -> Snapshot:
    """Combine the snapshots of several ranks into one of all their replicas, with the first one's time and loss."""
    return replace(
        parts[0],
        samples=max(part.samples for part in parts),
        updates=max(part.updates for part in parts),
        layers=[layers for part in parts for layers in part.layers],
        buffers=[buffers for part in parts for buffers in part.buffers],
        weights=[weights for part in parts for weights in part.weights],
    )
