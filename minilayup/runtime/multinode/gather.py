"""How several machines begin with the same weights, and how their result comes together: each rank keeps copies of its
own replica, and at the end the lowest living rank has all of them, evaluates, and tells the others.
"""

from __future__ import annotations

import copy
import hashlib
import io
from collections import Counter
from dataclasses import asdict, fields
from typing import Any

import torch
from torch import Tensor, nn

from ...errors import ArgumentError, WorkerLost
from ...methods.base import Method
from ...replica import Replica, trainable
from ...run import Run
from ..results.evaluate import KEEP_AT_MOST, Evaluator
from ..results.result import Point, Result
from ..results.snapshot import Snapshot
from .mesh import Mesh
from .sockets import PART, Frame

ELSEWHERE = ("model", "trace", "state", "settings")  # of a result: not told


def pack(what: Any) -> bytes:
    """Plain values and tensors as bytes."""
    buffer = io.BytesIO()
    torch.save(what, buffer)
    return buffer.getvalue()


def unpack(packed: bytes) -> Any:
    """What `pack` has packed; nothing in it is executed."""
    return torch.load(io.BytesIO(packed), weights_only=True, map_location="cpu")


def agree(mesh: Mesh, said: dict[str, str], weights: list[Tensor], limit: float) -> None:
    """All ranks must say the same; where their initial weights differ (a model that was made without a seed), they take
    the leader's, as with DistributedDataParallel.

    Args:
        said: what -> how it is here.
        weights: parameters and buffers; they are written to.
        limit: seconds for all to report.

    Raises: `ArgumentError` naming what differs.
    """
    said = {**said, "model": repr([(tuple(weight.shape), weight.dtype) for weight in weights])}
    digest = hashlib.sha256(pack([weight.cpu() for weight in weights])).hexdigest()

    def compare(reports: dict[int, bytes]) -> bytes:
        others = {rank: unpack(packed) for rank, packed in reports.items()}
        for what, mine in said.items():
            for rank, theirs in sorted(others.items()):
                if theirs["said"][what] != mine:
                    return pack({"wrong": f"rank {rank} was started with another {what} than rank {mesh.rank}"})
        same = all(theirs["digest"] == digest for theirs in others.values())
        return pack({"weights": [] if same else weights})

    verdict = unpack(mesh.decide(pack({"said": said, "digest": digest}), compare, limit))
    if "wrong" in verdict:
        raise ArgumentError(f"{verdict['wrong']}: start all ranks with the same command")
    for weight, leaders in zip(weights, verdict["weights"]):
        weight.copy_(leaders)


class Gathered(Evaluator):
    """The evaluator of one rank.

    Snapshots hold the replicas that are here: elsewhere than at the end only this rank's own.  They are kept until the
    end, or sent at once where they would be large or the run is to end at a target.
    """

    def __init__(self, run: Run, every: int, on_the_fly: bool, mesh: Mesh) -> None:
        super().__init__(run, every, on_the_fly)
        self._mesh = mesh
        self._parts: dict[int, dict[int, Snapshot]] = {}  # number of the evaluation -> rank -> its part
        self._last: dict[int, Snapshot] = {}  # rank -> its newest part that was evaluated
        self._own: dict[int, Snapshot] = {}
        self._heard: list[tuple[int, bytes]] = []
        self.keep = self._keep
        self.complete = False  # until the others have reported; the next leader, once this one is gone, has nothing
        mesh.on[PART] = lambda peer, frame: self._heard.append((peer, bytes(frame.data)))

    @property
    def leads(self) -> bool:
        """Whether this rank evaluates on the way, and gathers what the others have."""
        return self._mesh.leader == self._mesh.rank

    def _keep(self, snapshot: Snapshot) -> None:
        number = snapshot.samples // self.every
        size = sum(layer.nbytes for layer in snapshot.layers[0])
        if self.leads:
            self._own[number] = snapshot
        elif self.run.identical:  # the leader's is enough
            pass
        elif self.on_the_fly or size * (len(self._own) + 1) > KEEP_AT_MOST:
            packed = pack({"number": number, "part": vars(snapshot)})
            self._mesh.send(self._mesh.leader, Frame(PART, data=packed))
        else:
            self._own[number] = snapshot

    def report(self) -> dict[str, Any]:
        """What this rank has and the leader must know, at the end of a segment, when nothing is under way."""
        run, rank, transport = self.run, self._mesh.rank, self.run.transport
        replica = run.replicas[rank]
        return {
            "parts": {number: vars(part) for number, part in self._own.items()},
            "layers": [layer.flat for layer in replica.layers],
            "buffers": self.changed(replica),
            "masses": torch.from_numpy(transport.exchange.ledger.cells[:, rank].copy()),
            "counts": [
                list(counts) for counts in (transport.bytes, transport.merges, transport.skipped, transport.lost)
            ],
            "all_reduced": run.meeting.bytes[rank],
            "losses": [list(self._losses), list(self._batches), list(self._before)],
            "recorded": {
                p.index: [events, count, [dict(histogram) for histogram in staleness]]
                for p in run.trace.programs
                if p.worker % run.workers == rank
                for events, count, staleness in [run.trace.export(p.index)]
            },
        }

    def absorb(self, rank: int, report: dict[str, Any]) -> None:
        """Take over what another rank has reported: from now on its replica is here, too."""
        run, transport = self.run, self.run.transport
        for number, part in report["parts"].items():
            self._parts.setdefault(number, {})[rank] = Snapshot(**part)
        if not run.identical:
            bring(run.replicas[rank], copy.deepcopy(run.model).cpu(), report["layers"], report["buffers"])
        transport.exchange.ledger.cells[:, rank] = report["masses"].numpy()
        mine = (transport.bytes, transport.merges, transport.skipped, transport.lost)
        for counts, theirs in zip(
            (*mine, self._losses, self._batches, self._before), (*report["counts"], *report["losses"])
        ):
            for k, count in enumerate(theirs):
                counts[k] += count  # type: ignore[index]
        run.meeting.bytes[rank] = report["all_reduced"]
        for program, (events, count, staleness) in report["recorded"].items():
            run.trace.absorb(program, (events, count, [Counter(histogram) for histogram in staleness]))

    def merge(self, at_end: bool) -> None:
        """Evaluate each snapshot that no rank has a part to add to; at the end, all.  A rank that has not seen the
        crossing, because it was already further when the news came, is taken as it was before."""
        while self._heard:
            rank, packed = self._heard.pop(0)
            said = unpack(packed)
            self._parts.setdefault(said["number"], {})[rank] = Snapshot(**said["part"])
        for number in list(self._own):
            self._parts.setdefault(number, {})[self._mesh.rank] = self._own.pop(number)
        living = [self._mesh.leader] if self.run.identical else self._mesh.living
        newest = {rank: number for number in sorted(self._parts) for rank in self._parts[number]}
        for number in sorted(self._parts):
            if not at_end and any(newest.get(rank, -1) < number for rank in living):
                return
            parts = self._parts.pop(number)
            self._last |= parts
            self.evaluate(joined([self._last[rank] for rank in sorted(self._last) if rank in parts or rank in living]))
        self.complete = at_end

    def settle(self) -> None:
        """As in one process; elsewhere than where all has been gathered there is nothing to evaluate."""
        if self.complete:
            super().settle()

    def result(self, method: Method, settings: dict[str, Any]) -> Result:
        """The run's result, on every rank: the leader evaluates and tells the others.  Only it has everyone's events.

        Raises: `WorkerLost` if the leader is lost meanwhile, and the other ranks' snapshots with it.
        """
        made: list[Result] = []

        def evaluate(reports: dict[int, bytes]) -> bytes:
            if not self.complete:
                raise WorkerLost(
                    "the rank that evaluates was lost, and what it had gathered; `resume` can go on from a save"
                )
            made.append(super(Gathered, self).result(method, settings))
            told: dict[str, Any] = {f.name: getattr(made[0], f.name) for f in fields(Result) if f.name not in ELSEWHERE}
            told["points"] = [asdict(point) for point in made[0].points]
            model = made[0].model
            return pack(
                {
                    "leader": self._mesh.rank,
                    "result": told,
                    "weights": [p.detach() for p in (*model.parameters(), *model.buffers())],
                }
            )

        told = unpack(self._mesh.decide(b"", evaluate, None))
        ranks = {"rank": self._mesh.rank, "leader": told["leader"]}
        if self.complete:
            made[0].settings = {**settings, **ranks}
            return made[0]
        self.points = [Point(**{**p, "drift_layers": tuple(p["drift_layers"])}) for p in told["result"].pop("points")]
        model = self.model_here().module
        for weight, tensor in zip((*model.parameters(), *model.buffers()), told["weights"], strict=True):
            weight.data.copy_(tensor)
        own: dict[str, Any] = {"settings": {**settings, **ranks}, "model": model, "trace": self.run.trace}
        return Result(**told["result"], **own, points=self.points)


def bring(replica: Replica, module: nn.Module, flats: list[Tensor], buffers: list[Tensor | None]) -> None:
    """Copies of the weights of a replica on another machine have come: from now on it is here.

    module: a fresh model on the CPU, which becomes the replica's own.
    """
    replica.module = module
    for layer, flat, (_, _, own) in zip(replica.layers, flats, trainable(module, replica.cut), strict=True):
        layer.flat, layer.tensors = flat, layer.over(flat)
        for parameter, tensor in zip(own, layer.tensors, strict=True):
            parameter.data = tensor
    for buffer, brought in zip(replica.buffers(), buffers, strict=True):
        if brought is not None:
            buffer.data = brought


def joined(parts: list[Snapshot]) -> Snapshot:
    """One snapshot of the replicas of several ranks, taken at nearly the same time."""
    whole = parts[0]
    if len(parts) == 1:
        return whole
    return Snapshot(
        max(part.samples for part in parts),
        max(part.updates for part in parts),
        max(part.seconds for part in parts),
        sum(part.loss for part in parts) / len(parts),
        [layers for part in parts for layers in part.layers],
        [buffers for part in parts for buffers in part.buffers],
        [weights for part in parts for weights in part.weights],
    )
