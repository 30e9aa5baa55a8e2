"""Evaluation that does not disturb the run: snapshots on the way, accuracy afterwards.

Whoever crosses a sample count copies the replicas, stamped with the clock; copies are evaluated when the run is over.
Where the copies would be large, or where the run is to end at a target, they are evaluated on the fly (the result says
so, and real seconds then include it).
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from ...budget import Batch
from ...methods.base import Method
from ...replica import Layer, Replica, untrained
from ...run import Diverged, Run
from ...view import View
from ..gpu.streams import synchronize
from .result import Point, Result
from .score import rows_at_once, score
from .snapshot import Snapshot, in_shares, load, mean_buffers, mean_layers

KEEP_AT_MOST = 2**30  # bytes of snapshots


class Evaluator:
    """Takes the snapshots of one run and turns them into `Point`s.

    Args:
        every: samples between two evaluations.
        on_the_fly: evaluate at once.
    """

    def __init__(self, run: Run, every: int, on_the_fly: bool) -> None:
        self.run, self.every, self.on_the_fly = run, every, on_the_fly
        self.points: list[Point] = []
        self._snapshots: list[Snapshot] = []
        self._due = run.memory.integers(1)  # 0: the first evaluation, after ``every`` samples
        self._losses = run.memory.floats(run.writers)  # sum of the training losses, by program: one writer each
        self._batches = run.memory.integers(run.writers)
        self._before = run.memory.floats(2)  # losses and batches up to the last snapshot
        # What becomes of a snapshot; a worker in a process of its own writes it to a file.
        self.keep: Callable[[Snapshot], None] = self.evaluate
        self.unscored = ""  # why there is no score, if there is none
        self.complete = True  # all that the run has made is here; on several machines it is so on one, at the end

    def note(self, view: View, batch: Batch, loss: float) -> None:
        """The loss of a view's batch is known (called by the observer).

        Raises: `Diverged` if it is not finite.
        """
        index = self.run.clock.program.index  # on a GPU another program may have the view by now
        self.run.seen[index] = self.run.clock.now()
        self._losses[index] += loss
        self._batches[index] += 1
        if not math.isfinite(loss):
            raise Diverged(self._diagnosis(view, batch, loss))

    def trained(self) -> tuple[float, int]:
        """Sum of the training losses so far, and of how many batches."""
        return sum(self._losses), sum(self._batches)

    def _diagnosis(self, view: View, batch: Batch, loss: float) -> str:
        bad = not_finite(view.layers)
        largest = max(float(layer.flat.abs().max()) for layer in view.layers)
        where = (
            f"the first layer with weights that are not finite is '{bad[0]}'. Try a smaller learning rate, a warm-up "
            "(rules.WarmUp) or fewer workers"
            if bad
            else f"all weights are finite, the largest is {largest:.2g}: if that is huge, try a smaller learning rate, "
            "else look at the loss and at this batch's data"
        )
        return f"the loss is {loss} at {view.program}, batch {batch.index}, learning rate {batch.lr:g}; {where}."

    def crossed(self) -> None:
        """Called after each batch: take a snapshot if a multiple of ``every`` samples has been crossed."""
        with self.run.counting:
            if self.run.samples < (self._due[0] or self.every):
                return
            self._due[0] = (self.run.samples // self.every + 1) * self.every
        self.take()

    def take(self) -> None:
        """Take a snapshot of the replicas as they are now."""
        self.keep(self._snapshot())

    def evaluate(self, snapshot: Snapshot) -> None:
        """Keep a snapshot until the run is over, or evaluate it at once."""
        copied: list[list[Any]] = [*snapshot.layers, *snapshot.buffers]
        size = sum(tensor.nbytes for own in copied for tensor in own if tensor is not None)
        if not self.on_the_fly and size * (len(self._snapshots) + 1) <= KEEP_AT_MOST:
            self._snapshots.append(snapshot)
            return
        self.on_the_fly = True
        self.points.append(self._evaluate(snapshot))
        if self._arrived(self.points[-1]):
            self.run.budget.close()

    def _arrived(self, point: Any) -> bool:
        """Whether the run was to end at a target, and is there."""
        target = self.run.budget.target
        return target is not None and bool(point.score >= target if self.run.task.accuracy else point.score <= target)

    def _snapshot(self) -> Snapshot:
        run, replicas = self.run, self._here()
        losses, batches = self.trained()
        new = batches - self._before[1]
        loss = (losses - self._before[0]) / new if new else math.nan
        self._before[0], self._before[1] = losses, float(batches)
        devices = [replica.device for replica in replicas]
        synchronize(devices)  # what counts as written may only be launched
        snapshot = Snapshot(
            run.samples,
            run.updates,
            run.clock.now() if run.updates else 0.0,
            loss,
            [[layer.flat.clone() for layer in replica.layers] for replica in replicas],
            [self.changed(replica) for replica in replicas],
            self._weights(),
        )
        synchronize(devices)  # others may write again
        return snapshot

    def changed(self, replica: Replica) -> list[Tensor | None]:
        """Copies of what is not trained and yet has changed: a large frozen model is not copied for nothing."""
        pairs = zip(replica.buffers(), untrained(self.run.model), strict=True)
        return [None if torch.equal(own, first.to(own.device)) else own.detach().clone() for own, first in pairs]

    def _here(self) -> list[Replica]:
        return [replica for replica in self.run.replicas if replica.here]

    def _weights(self) -> list[list[float]]:
        """[replica][layer]: each replica's weight in the mean model, in proportion."""
        exchange, replicas = self.run.transport.exchange, self._here()
        there = [len(replicas) == 1 or not self.run.gone[r.worker] for r in replicas]
        return [[there[k] * exchange.weight(la.index, r.worker) for la in r.layers] for k, r in enumerate(replicas)]

    def _masses(self) -> list[list[float]]:
        """[worker][layer]: each replica's share in the mean model; nothing for those that are lost."""
        shares = iter(in_shares(self._weights()))
        return [next(shares) if replica.here else [0.0] * len(replica.layers) for replica in self.run.replicas]

    def _evaluate(self, snapshot: Snapshot) -> Point:
        snapshot = snapshot.whole(self._here()[0].device, self.run.model)
        replica = self._mean_model(snapshot)
        mean = worker0 = self._score(replica)
        there = [
            own for own, weights in zip(snapshot.layers, snapshot.weights) if any(weights)
        ]  # not those of the lost
        distances = [
            sum(squares(own[layer.index] - layer.flat) for own in there) / len(there) for layer in replica.layers
        ]
        norms = [max(squares(layer.flat), 1e-30) for layer in replica.layers]
        if len(snapshot.layers) > 1:
            alone = self.model_here()  # a new one: a model may assign weights to itself while it computes
            load(alone, snapshot.layers[0], snapshot.buffers[0])
            worker0 = self._score(alone)
        drift_layers = tuple(distance / norm for distance, norm in zip(distances, norms))
        at = (snapshot.samples, snapshot.updates, snapshot.seconds, snapshot.loss)
        return Point(*at, mean, worker0, sum(distances) / sum(norms), drift_layers)

    def _score(self, replica: Replica) -> float:
        """The model's score; NaN if that fails, which is no reason to lose a trained model."""
        plan = self.run.plan
        try:
            return score(replica.module, plan.task, rows_at_once(plan.task, plan.batch_size // plan.micro_batches))
        except Exception as error:
            self.unscored = self.unscored or f"{type(error).__name__}: {error}"
            if self.run.budget.target is not None:
                self.run.budget.close()  # nobody could tell when it is reached
            return math.nan

    def _mean_model(self, snapshot: Snapshot) -> Replica:
        replica = self.model_here()
        load(replica, mean_layers(snapshot), mean_buffers(snapshot))
        return replica

    def model_here(self) -> Replica:
        """A replica of its own on this machine, with the initial weights, to be loaded."""
        first = self._here()[0]
        return Replica(copy.deepcopy(self.run.model), layers=first.cut, device=first.device)

    def settle(self) -> None:
        """Evaluate what was kept; then the run can be saved."""
        self._snapshots.sort(key=lambda snapshot: snapshot.samples)  # two threads may have crossed close together
        self.points += [self._evaluate(snapshot) for snapshot in self._snapshots]
        self._snapshots = []

    def result(self, method: Method, settings: dict[str, Any]) -> Result:
        """Evaluate what is left, and put the result together.

        Raises: `Diverged` if the mean model is not finite.
        """
        run, transport = self.run, self.run.transport
        before = tuple(self._before)
        last = self._snapshot()
        self._before[0], self._before[1] = before  # a run that goes on has had no evaluation here
        last.seconds = run.clock.ended
        self._snapshots.sort(key=lambda snapshot: snapshot.samples)  # two threads may have crossed close together
        done: list[Any] = [*self.points, *self._snapshots]
        crossed = done[-1].samples == run.samples  # the last crossing was the end
        if crossed:
            last.loss = done[-1].loss
        end = self._evaluate(last)
        if crossed and self._arrived(end) == self._arrived(done[-1]):  # or others wrote, and led away from the target
            (self._snapshots or self.points).pop()
        self.points += [*map(self._evaluate, self._snapshots), end]
        self._snapshots = []
        with_losses(self.points)
        model = self._mean_model(last.whole(self._here()[0].device, run.model))
        if bad := not_finite(model.layers):
            raise Diverged(f"weights of layer '{bad[0]}' are not finite at the end: try a smaller learning rate")
        return Result(
            method=str(method),
            task=run.task.name,
            threads=method.threads,
            workers=method.workers,
            unit=run.clock.unit,
            samples=run.samples,
            updates=run.updates,
            seconds=run.clock.ended,
            points=self.points,
            metric="accuracy" if run.task.accuracy else "loss",
            bytes_put=sum(transport.bytes) + sum(run.meeting.bytes),
            merges=sum(transport.merges),
            skipped=sum(transport.skipped),
            lost=sum(transport.lost),
            evaluated="on the fly" if self.on_the_fly else "afterwards",
            waiting=run.trace.waiting(run.clock.ended) if run.trace.on else [],
            masses=self._masses(),
            settings=settings,
            model=model.module,
            trace=run.trace,
            lost_workers=dict(run.lost),
            unscored=self.unscored,
        )


def with_losses(points: list[Point]) -> None:
    """Give a point that has no training loss that of the point before.

    A loss is known before its batch is written. So when several batches are written close together, the first point
    has the losses of all, and the next ones have none of their own.
    """
    for k in range(1, len(points)):
        if math.isnan(points[k].loss):
            points[k] = replace(points[k], loss=points[k - 1].loss)


def not_finite(layers: list[Layer]) -> list[str]:
    """The names of layers that have a NaN or an infinity."""
    return [layer.name for layer in layers if not bool(torch.isfinite(layer.flat).all())]


def squares(flat: Tensor) -> float:
    """The sum of the squares; float16 has none below 6e-8, and of complex numbers the absolute values count."""
    real = torch.view_as_real(flat) if flat.is_complex() else flat
    return float((real.float() if real.dtype == torch.float16 else real).square().sum())
