"""Periodic evaluation that does not slow down training.

The thread that completes an evaluation interval takes a timestamped snapshot of the replicas. Snapshots are scored
after training. If they would use too much memory, or if the run stops at a target score, they are scored immediately
("on the fly"). Wall-clock time then includes evaluation, and `Result.evaluated` records that.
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
from ...replica import Layer, Replica, non_trainable_tensors
from ...run import Diverged, Run
from ...view import View
from ..gpu.streams import synchronize
from .result import Point, Result
from .score import eval_batch_size, score
from .snapshot import Snapshot, load, mean_buffers, mean_layers, normalize_weights

MAX_SNAPSHOT_BYTES = 2**30  # Total size of the snapshots that may wait for evaluation.


class Evaluator:
    """The evaluator of one run. It tracks the training loss, takes weight snapshots and scores them.

    Args:
        run: The run to evaluate.
        every: Evaluation interval, in training samples.
        on_the_fly: Whether to score each snapshot immediately instead of after training.

    Attributes:
        points: The evaluations computed so far.
        keep: Callback for each new snapshot. Defaults to `evaluate`; a worker process writes to a file instead.
        unscored: The first error raised while scoring, or an empty string.
        complete: Whether this process holds the whole state of the run. In a multi-node run only one rank does, and
            only at the end.
    """

    def __init__(self, run: Run, every: int, on_the_fly: bool) -> None:
        self.run = run
        self.every = every
        self.on_the_fly = on_the_fly
        self.points: list[Point] = []
        self.keep: Callable[[Snapshot], None] = self.evaluate
        self.unscored = ""
        self.complete = True
        self._snapshots: list[Snapshot] = []

        self._due = run.memory.integers(1)  # Sample count of the next snapshot. The initial 0 stands for `every`.
        self._losses = run.memory.floats(run.writers)  # Loss sums, one per thread so that no lock is needed.
        self._batches = run.memory.integers(run.writers)
        self._before = run.memory.floats(2)  # Loss sum and batch count before the last snapshot.

    def record_loss(self, view: View, batch: Batch, loss: float) -> None:
        """Add a batch's training loss to the running totals. The observer calls this for every batch.

        Raises:
            Diverged: If the loss is not finite.
        """
        index = self.run.clock.program.index  # On a GPU, the view may already belong to another thread.
        self.run.heartbeats[index] = self.run.clock.now()
        self._losses[index] += loss
        self._batches[index] += 1
        if not math.isfinite(loss):
            raise Diverged(_describe_divergence(view, batch, loss))

    def loss_totals(self) -> tuple[float, int]:
        """Return the sum of the training losses so far and the number of batches in that sum."""
        return sum(self._losses), sum(self._batches)

    def snapshot_if_due(self) -> None:
        """Take a weight snapshot if the sample count has passed a multiple of ``every``. Called after each batch."""
        with self.run.counter_lock:
            if self.run.samples < (self._due[0] or self.every):
                return
            self._due[0] = (self.run.samples // self.every + 1) * self.every
        self.take_snapshot()

    def take_snapshot(self) -> None:
        """Copy the replicas' current weights and pass the snapshot to `keep`."""
        self.keep(self._snapshot())

    def evaluate(self, snapshot: Snapshot) -> None:
        """Queue a weight snapshot for evaluation after training, or evaluate it now if ``on_the_fly`` is set."""
        if not self.on_the_fly and snapshot.nbytes * (len(self._snapshots) + 1) <= MAX_SNAPSHOT_BYTES:
            self._snapshots.append(snapshot)
            return

        self.on_the_fly = True
        self.points.append(self._evaluate(snapshot))
        if self._has_reached_target(self.points[-1]):
            self.run.budget.close()

    def evaluate_pending(self) -> None:
        """Evaluate all queued weight snapshots, so that a checkpoint can include their test scores."""
        self._sort_snapshots()
        self.points += [self._evaluate(snapshot) for snapshot in self._snapshots]
        self._snapshots = []

    def copy_changed_buffers(self, replica: Replica) -> list[Tensor | None]:
        """Copy a replica's buffers and frozen parameters, with None for each that still has its initial value.

        Skipping unchanged tensors avoids copying a large frozen model into every snapshot.
        """
        return [
            None if torch.equal(buffer, initial.to(buffer.device)) else buffer.detach().clone()
            for buffer, initial in zip(replica.buffers(), non_trainable_tensors(self.run.model), strict=True)
        ]

    def create_scratch_replica(self) -> Replica:
        """Return a new local replica with the initial weights, into which a snapshot can be loaded."""
        template = self._local_replicas()[0]
        return Replica(copy.deepcopy(self.run.model), layers=template.layer_spec, device=template.device)

    def result(self, method: Method, settings: dict[str, Any]) -> Result:
        """Evaluate the queued weight snapshots and the final weights, and build the run's `Result`.

        Raises:
            Diverged: If the averaged model has non-finite weights.
        """
        run = self.run
        transport = run.transport

        final = self._finish_evaluations()
        averaged = self._averaged_model(final.materialize(self._local_replicas()[0].device, run.model))
        if names := find_non_finite_layers(averaged.layers):
            raise Diverged(
                f"The weights of layer '{names[0]}' are not finite at the end of training. Try a smaller learning rate."
            )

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
            bytes_put=sum(transport.bytes) + sum(run.collectives.bytes),
            merges=sum(transport.merges),
            skipped=sum(transport.skipped),
            lost=sum(transport.lost),
            evaluated="on the fly" if self.on_the_fly else "afterwards",
            waiting=run.trace.waiting(run.clock.ended) if run.trace.on else [],
            masses=self._masses(),
            settings=settings,
            model=averaged.module,
            trace=run.trace,
            lost_workers=dict(run.failures),
            unscored=self.unscored,
        )

    def _finish_evaluations(self) -> Snapshot:
        """Evaluate the queued weight snapshots and the final weights into `points`, and return the final snapshot."""
        # Restore the loss totals: a resumed run must behave as if it had not been evaluated here.
        totals = tuple(self._before)
        final = self._snapshot()
        self._before[0], self._before[1] = totals
        final.seconds = self.run.clock.ended

        self._sort_snapshots()
        previous = self._snapshots[-1] if self._snapshots else self.points[-1]
        is_duplicate = previous.samples == self.run.samples
        if is_duplicate:
            final.loss = previous.loss
        final_point = self._evaluate(final)

        # The final point replaces one at the same sample count, unless late updates moved the score across the target.
        if is_duplicate and self._has_reached_target(final_point) == self._has_reached_target(previous):
            (self._snapshots or self.points).pop()

        self.points += [*map(self._evaluate, self._snapshots), final_point]
        self._snapshots = []
        fill_missing_losses(self.points)
        return final

    def _sort_snapshots(self) -> None:
        # Two threads that take snapshots at nearly the same time may queue them out of order.
        self._snapshots.sort(key=lambda snapshot: snapshot.samples)

    def _has_reached_target(self, point: Any) -> bool:
        """Return whether the run has a target score and the evaluation meets it."""
        target = self.run.budget.target
        if target is None:
            return False
        return bool(point.score >= target if self.run.task.accuracy else point.score <= target)

    def _snapshot(self) -> Snapshot:
        run = self.run
        replicas = self._local_replicas()

        loss_sum, batches = self.loss_totals()
        previous_loss_sum, previous_batches = self._before
        new_batches = batches - previous_batches
        loss = (loss_sum - previous_loss_sum) / new_batches if new_batches else math.nan
        self._before[0] = loss_sum
        self._before[1] = float(batches)

        devices = [replica.device for replica in replicas]
        synchronize(devices)  # Updates that are already counted may still be queued on the GPU.
        snapshot = Snapshot(
            samples=run.samples,
            updates=run.updates,
            seconds=run.clock.now() if run.updates else 0.0,
            loss=loss,
            layers=[[layer.flat.clone() for layer in replica.layers] for replica in replicas],
            buffers=[self.copy_changed_buffers(replica) for replica in replicas],
            weights=self._averaging_weights(),
        )
        synchronize(devices)  # Finish the copies before the weights are updated again.
        return snapshot

    def _local_replicas(self) -> list[Replica]:
        return [replica for replica in self.run.replicas if replica.is_local]

    def _averaging_weights(self) -> list[list[float]]:
        """Return each local replica's unnormalized coefficient in the averaged model, indexed [replica][layer]."""
        exchange = self.run.transport.exchange
        replicas = self._local_replicas()
        weights = []
        for replica in replicas:
            is_included = len(replicas) == 1 or not self.run.is_lost[replica.worker]
            weights.append([is_included * exchange.weight(layer.index, replica.worker) for layer in replica.layers])
        return weights

    def _masses(self) -> list[list[float]]:
        """Return each replica's fraction of the averaged model, indexed [worker][layer]. Failed workers get 0."""
        fractions = iter(normalize_weights(self._averaging_weights()))
        return [next(fractions) if replica.is_local else [0.0] * len(replica.layers) for replica in self.run.replicas]

    def _evaluate(self, snapshot: Snapshot) -> Point:
        snapshot = snapshot.materialize(self._local_replicas()[0].device, self.run.model)
        averaged = self._averaged_model(snapshot)
        averaged_score = self._score(averaged)
        drift, drift_layers = _measure_drift(snapshot, averaged)

        worker0_score = averaged_score
        if len(snapshot.layers) > 1:
            # `averaged` cannot be reused, because a model may reassign its parameters during the forward pass.
            worker0 = self.create_scratch_replica()
            load(worker0, snapshot.layers[0], snapshot.buffers[0])
            worker0_score = self._score(worker0)

        return Point(
            samples=snapshot.samples,
            updates=snapshot.updates,
            seconds=snapshot.seconds,
            loss=snapshot.loss,
            score=averaged_score,
            score_worker0=worker0_score,
            drift=drift,
            drift_layers=drift_layers,
        )

    def _score(self, replica: Replica) -> float:
        """Return a replica's test score, or NaN on failure so that an evaluation error never loses a trained model."""
        run = self.run
        batch_size = eval_batch_size(run.task, run.budget.batch_size // run.plan.micro_batches)
        try:
            return score(replica.module, run.task, batch_size)
        except Exception as error:
            self.unscored = self.unscored or f"{type(error).__name__}: {error}"
            if run.budget.target is not None:
                run.budget.close()  # Without scores, the run cannot detect that it has reached the target.
            return math.nan

    def _averaged_model(self, snapshot: Snapshot) -> Replica:
        replica = self.create_scratch_replica()
        load(replica, mean_layers(snapshot), mean_buffers(snapshot))
        return replica


def _describe_divergence(view: View, batch: Batch, loss: float) -> str:
    """Build the error message for a non-finite loss: where it occurred and what to try."""
    if names := find_non_finite_layers(view.layers):
        advice = (
            f"The first layer with non-finite weights is '{names[0]}'. Try a smaller learning rate, a warm-up "
            "(rules.WarmUp) or fewer workers."
        )
    else:
        largest = max(float(layer.flat.abs().max()) for layer in view.layers)
        advice = (
            f"All weights are finite, and the largest magnitude is {largest:.2g}. If that is very large, try a smaller "
            "learning rate. Otherwise check the loss function and the data in this batch."
        )
    location = f"{view.program}, batch {batch.index}, learning rate {batch.lr:g}"
    return f"Training diverged: the loss is {loss} at {location}. {advice}"


def _measure_drift(snapshot: Snapshot, averaged: Replica) -> tuple[float, tuple[float, ...]]:
    """Measure drift: the replicas' mean squared distance from the averaged model, divided by its squared norm.

    Returns:
        The drift of the whole model, and a tuple with the drift of each layer.
    """
    # Lost workers have zero weight and are left out.
    replicas = [layers for layers, weights in zip(snapshot.layers, snapshot.weights) if any(weights)]
    distances = []
    norms = []
    for layer in averaged.layers:
        distances.append(sum(squared_norm(layers[layer.index] - layer.flat) for layers in replicas) / len(replicas))
        norms.append(max(squared_norm(layer.flat), 1e-30))

    per_layer = tuple(distance / norm for distance, norm in zip(distances, norms))
    return sum(distances) / sum(norms), per_layer


def fill_missing_losses(points: list[Point]) -> None:
    """Replace each NaN training loss with the previous evaluation's loss, in place.

    A batch's loss is recorded before its update is applied. When several updates complete close together, the first
    evaluation therefore includes all of their losses, and the following ones have none.
    """
    for index in range(1, len(points)):
        if math.isnan(points[index].loss):
            points[index] = replace(points[index], loss=points[index - 1].loss)


def find_non_finite_layers(layers: list[Layer]) -> list[str]:
    """Return the names of the layers whose weights contain NaN or infinity."""
    return [layer.name for layer in layers if not bool(torch.isfinite(layer.flat).all())]


def squared_norm(flat: Tensor) -> float:
    """Return the squared L2 norm of a real or complex tensor."""
    real = torch.view_as_real(flat) if flat.is_complex() else flat
    if real.dtype == torch.float16:
        real = real.float()  # Squares below 6e-8 would underflow.
    return float(real.square().sum())
