"""Evaluation of a multi-node run.

Each rank takes snapshots of its own replica. The lowest live rank gathers and evaluates them, then broadcasts the
result.
"""

from __future__ import annotations

import copy
from collections import Counter
from dataclasses import asdict, fields
from typing import Any

from torch import Tensor, nn

from ...errors import WorkerLost
from ...methods.base import Method
from ...replica import Replica, trainable
from ...run import Run
from ..results.evaluate import MAX_SNAPSHOT_BYTES, Evaluator
from ..results.result import Point, Result
from ..results.snapshot import Snapshot
from .mesh import Mesh
from .serialization import list_weights, pack, unpack
from .sockets import Frame, FrameType

LOCAL_RESULT_FIELDS = ("model", "trace", "state", "settings")  # Each rank fills in these fields itself.


class DistributedEvaluator(Evaluator):
    """The evaluator of one rank in a multi-node run.

    During training, a weight snapshot holds only this rank's replica. Snapshots go to the leader (the lowest live rank)
    at each checkpoint and after training, or immediately if they would use too much memory or the run stops at a target
    score.

    Args:
        run: This rank's run.
        every: Samples between evaluations.
        on_the_fly: Whether to evaluate during training.
        mesh: This rank's connections.
    """

    def __init__(self, run: Run, every: int, on_the_fly: bool, mesh: Mesh) -> None:
        super().__init__(run, every, on_the_fly)
        self.keep = self._store_or_send
        # True only on the leader, once all ranks have reported. A rank that replaces a lost leader has no reports.
        self.complete = False

        self._mesh = mesh
        self._local_snapshots: dict[int, Snapshot] = {}  # By evaluation index.
        self._gathered: dict[int, dict[int, Snapshot]] = {}  # By evaluation index, then by rank.
        self._last_evaluated: dict[int, Snapshot] = {}  # By rank.
        self._inbox: list[tuple[int, bytes]] = []  # Senders and their serialized snapshots.
        mesh.on[FrameType.SNAPSHOT] = lambda peer, frame: self._inbox.append((peer, bytes(frame.data)))

    @property
    def is_leader(self) -> bool:
        """Whether this rank gathers and evaluates the weight snapshots of all ranks."""
        return self._mesh.leader == self._mesh.rank

    def make_report(self) -> dict[str, Any]:
        """Return the local snapshots, replica, counters and trace for the leader rank. No message may be in flight."""
        run = self.run
        rank = self._mesh.rank
        replica = run.replicas[rank]

        traces = {}
        for program in run.trace.programs:
            if program.worker % run.workers == rank:
                events, count, staleness = run.trace.export(program.index)
                traces[program.index] = [events, count, [dict(histogram) for histogram in staleness]]

        return {
            "snapshots": {index: vars(snapshot) for index, snapshot in self._local_snapshots.items()},
            "layers": [layer.flat for layer in replica.layers],
            "buffers": self.copy_changed_buffers(replica),
            "masses": run.transport.exchange.ledger.row(rank),
            "counters": [list(counter) for counter in self._list_counters()],
            "collective_bytes": run.collectives.bytes[rank],
            "traces": traces,
        }

    def add_report(self, rank: int, report: dict[str, Any]) -> None:
        """Add the output of another rank's `make_report` to the leader rank's run, including that rank's replica."""
        run = self.run
        for index, snapshot_fields in report["snapshots"].items():
            self._add_snapshot(index, rank, Snapshot(**snapshot_fields))
        if not run.identical:
            module = copy.deepcopy(run.model).cpu()
            materialize_replica(run.replicas[rank], module, report["layers"], report["buffers"])
        run.transport.exchange.ledger.set_row(rank, report["masses"])

        for counter, remote_counter in zip(self._list_counters(), report["counters"]):
            for slot, value in enumerate(remote_counter):
                counter[slot] += value
        run.collectives.bytes[rank] = report["collective_bytes"]

        for program, (events, count, staleness) in report["traces"].items():
            run.trace.absorb(program, (events, count, [Counter(histogram) for histogram in staleness]))

    def merge(self, at_end: bool) -> None:
        """Combine the ranks' weight snapshots and score each evaluation point that all live ranks have reached.

        A rank skips an evaluation point if its peers' progress reports make the sample count jump past it. The rank's
        previous snapshot is used in that case.

        Args:
            at_end: Whether training has ended or paused for a checkpoint. All remaining points are evaluated then.
        """
        mesh = self._mesh
        while self._inbox:
            rank, payload = self._inbox.pop(0)
            message = unpack(payload)
            self._add_snapshot(message["index"], rank, Snapshot(**message["snapshot"]))
        for index in list(self._local_snapshots):
            self._add_snapshot(index, mesh.rank, self._local_snapshots.pop(index))

        expected_ranks = [mesh.leader] if self.run.identical else mesh.live_ranks
        indices = sorted(self._gathered)
        latest_index = {rank: index for index in indices for rank in self._gathered[index]}
        for index in indices:
            if not at_end and any(latest_index.get(rank, -1) < index for rank in expected_ranks):
                return
            snapshots = self._gathered.pop(index)
            self._last_evaluated |= snapshots
            ranks = [rank for rank in sorted(self._last_evaluated) if rank in snapshots or rank in expected_ranks]
            self.evaluate(combine_snapshots([self._last_evaluated[rank] for rank in ranks]))
        self.complete = at_end

    def evaluate_pending(self) -> None:
        """Evaluate the stored weight snapshots if this rank has gathered those of all ranks."""
        if self.complete:
            super().evaluate_pending()

    def result(self, method: Method, settings: dict[str, Any]) -> Result:
        """Compute the result on the leader rank and return it on all. Only the leader's trace covers all ranks.

        Raises:
            WorkerLost: If the leader is lost after it has gathered the snapshots.
        """
        compute_result = super().result
        leader_result: Result | None = None

        def evaluate_on_leader(reports: dict[int, bytes]) -> bytes:
            nonlocal leader_result
            if not self.complete:
                raise WorkerLost(
                    "The rank that gathered the replicas was lost before it could evaluate them. "
                    "If the run saved a checkpoint, continue from it with lu.resume."
                )
            leader_result = compute_result(method, settings)
            return pack(self._encode_result(leader_result))

        message = unpack(self._mesh.decide(b"", evaluate_on_leader, limit=None))
        rank_settings = {**settings, "rank": self._mesh.rank, "leader": message["leader"]}
        if leader_result is None:
            return self._decode_result(message, rank_settings)
        leader_result.settings = rank_settings
        return leader_result

    def _encode_result(self, result: Result) -> dict[str, Any]:
        names = [field.name for field in fields(Result) if field.name not in LOCAL_RESULT_FIELDS]
        values = {name: getattr(result, name) for name in names}
        values["points"] = [asdict(point) for point in result.points]
        return {"leader": self._mesh.rank, "values": values, "weights": list_weights(result.model)}

    def _decode_result(self, message: dict[str, Any], settings: dict[str, Any]) -> Result:
        values = message["values"]
        self.points = [Point(**point) for point in values.pop("points")]
        model = self.create_scratch_replica().module
        for weight, leader_weight in zip(list_weights(model), message["weights"], strict=True):
            weight.data.copy_(leader_weight)
        return Result(**values, points=self.points, settings=settings, model=model, trace=self.run.trace)

    def _store_or_send(self, snapshot: Snapshot) -> None:
        """Keep a snapshot of this rank's replica for later, or send it to the leader rank now."""
        is_leader = self.is_leader
        if self.run.identical and not is_leader:
            return  # The leader's replica has the same weights.

        index = snapshot.samples // self.every
        snapshot_bytes = sum(layer.nbytes for layer in snapshot.layers[0])
        exceeds_limit = snapshot_bytes * (len(self._local_snapshots) + 1) > MAX_SNAPSHOT_BYTES
        if not is_leader and (self.on_the_fly or exceeds_limit):
            payload = pack({"index": index, "snapshot": vars(snapshot)})
            self._mesh.send(self._mesh.leader, Frame(FrameType.SNAPSHOT, data=payload))
        else:
            self._local_snapshots[index] = snapshot

    def _add_snapshot(self, index: int, rank: int, snapshot: Snapshot) -> None:
        self._gathered.setdefault(index, {})[rank] = snapshot

    def _list_counters(self) -> list[Any]:
        """Return the message and training-loss counters that the leader rank sums over all ranks."""
        transport = self.run.transport
        message_counters = [transport.bytes, transport.merges, transport.skipped, transport.lost]
        return [*message_counters, self._losses, self._batches, self._before]


def materialize_replica(replica: Replica, module: nn.Module, flats: list[Tensor], buffers: list[Tensor | None]) -> None:
    """Turn the placeholder for a remote replica into a local replica with the received weights.

    Args:
        replica: The placeholder on the meta device, which is modified in place.
        module: A fresh copy of the model on the CPU, which becomes the replica's module.
        flats: The flat weights of each layer.
        buffers: The buffers and frozen parameters, with None for each that still has its initial value.
    """
    replica.module = module
    for layer, flat, (_, _, parameters) in zip(
        replica.layers, flats, trainable(module, replica.layer_spec), strict=True
    ):
        layer.flat = flat
        layer.tensors = layer.over(flat)
        for parameter, tensor in zip(parameters, layer.tensors, strict=True):
            parameter.data = tensor

    for buffer, received in zip(replica.buffers(), buffers, strict=True):
        if received is not None:
            buffer.data = received


def combine_snapshots(parts: list[Snapshot]) -> Snapshot:
    """Combine snapshots that several ranks took at about the same time into one snapshot of all their replicas."""
    if len(parts) == 1:
        return parts[0]
    return Snapshot(
        samples=max(part.samples for part in parts),
        updates=max(part.updates for part in parts),
        seconds=max(part.seconds for part in parts),
        loss=sum(part.loss for part in parts) / len(parts),
        layers=[layers for part in parts for layers in part.layers],
        buffers=[buffers for part in parts for buffers in part.buffers],
        weights=[weights for part in parts for weights in part.weights],
    )
