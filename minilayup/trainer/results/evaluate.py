"""Periodic evaluation of the averaged model, outside the measured time.

The thread that completes an evaluation interval pauses the run's clock, which halts all training threads. The thread
that called `minilayup.train` then scores the replicas and resumes the clock. An evaluation needs one temporary copy of
the trainable weights, and keeps only its `Point`.

`SyncSGD` and `DDP` are evaluated between two steps, so their scores are the same on every engine. So are those of
`LocalSGD`, `SlowMo` and `DiLoCo` if ``evaluate_every`` is a multiple of the samples per round. These three are scored
just before they average. In other cases, an evaluation may find the workers at different steps, although torchrun
pauses the ranks of any synchronous method at the same step.

A test ``DataLoader`` may have any sampler. A random sampler gets one fixed order, and a ``DistributedSampler`` gives
the batches of all ranks. Each batch is weighted by its number of indices, even if the ``collate_fn`` drops some. With
``batch_size=None``, it is weighted by the first dimension, which all of its fields must share.

Other test data of a custom task are evaluated at the training batch size. To save time, a model with over 32 MiB of
weights and far smaller activations gets larger batches. That requires test data in tensors, no named metrics, and a
score from ``tasks.classification_*``. A model whose forward pass changes its attributes, such as a hidden state, always
gets batches of exactly the training size, and a smaller last one. `fit_batches` says what happens if it rejects that.

On a busy or many-core machine, ``torch.set_num_threads(1)`` speeds up evaluation.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from itertools import compress
from statistics import fmean
from typing import Any

import torch
from torch import Tensor, nn

from ...errors import DIVERGENCE_ADVICE, Diverged, is_bool
from ...host.process_state import preserve_global_state
from ...runtime.gpu.streams import get_free_memory, is_gpu, release_gpu_memory, synchronize
from ...runtime.run import Run
from ...runtime.scheduling.budget import Batch, find_next_evaluation
from ...runtime.view import View
from ...weights.copying import copy_model, has_same_values, keep_on_gpu, lazy_clone, with_own_storage
from ...weights.memory import SharedMemory, count_bytes, trim_heap
from ...weights.replica import Layer, Replica, device_of, non_trainable_tensors
from ...weights.snapshot import Snapshot, average_into, combine_buffers, normalize_weights
from .drift import DriftMeter
from .metrics import measure
from .result import Point, Result
from .score import eval_batch_size, is_target_met, score

EvaluationCallback = Callable[[Point, nn.Module], object]
ModelBuilder = Callable[[], nn.Module]
TRIM_ABOVE_BYTES = 2**25  # For smaller models, trimming the heap saves too little to be worth its time.


class Evaluator:
    """The evaluator of one run. It tracks the training loss and scores the replicas.

    Args:
        run: The run to evaluate.

    Attributes:
        points: The evaluations so far.
        on_evaluation: Callback for each point and its averaged model, or None. Returning True stops the run.
        reload_data: Function that passes the callback's changes to the datasets on to the threads that train.
        unscored: The first error raised while scoring, or an empty string.
        watched: The `loss_totals` at the last call of `Watch.loss`.
        complete: Whether this process holds the whole state of the run. In a multi-node run only one rank does, and
            only at the end.
        has_stopped_early: Whether the target or ``on_evaluation`` has ended the run.
        drift_meter: Sampler of the drift between evaluations, or None.
        is_interrupted: Function that returns whether training must stop after the current evaluation.
    """

    complete = True

    def __init__(self, run: Run) -> None:
        self.run = run
        self.points: list[Point] = []
        self.on_evaluation: EvaluationCallback | None = None
        self.reload_data: Callable[[], None] = lambda: None
        self.unscored = ""
        self.watched = (0.0, 0)
        self.has_stopped_early = False
        self.drift_meter: DriftMeter | None = None
        self.is_interrupted: Callable[[], bool] = bool
        self._reported: Point | None = None  # The last point that on_evaluation has received.
        self._last_checksum: object = None  # Of the weights behind the last point, if the run was about to end.
        self._spare: list[Tensor] | None = None  # Layers of the last averaged model, if no callback may have kept it.
        run.clock.on_pause = self.on_pause

        self._due = run.memory.integers(1)  # Sample count of the next snapshot. The initial 0 stands for the first.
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
            raise Diverged(_describe_divergence(self.run, view, batch, loss))

    def loss_totals(self) -> tuple[float, int]:
        """Return the sum of the training losses so far and the number of batches in that sum."""
        return sum(self._losses), sum(self._batches)

    def get_recent_loss(self, loss_sum: float, batches: int) -> float:
        """Return the mean training loss between the last evaluation and the given `loss_totals`, or NaN."""
        new_batches = batches - self._before[1]
        return (loss_sum - self._before[0]) / new_batches if new_batches else math.nan

    @property
    def is_due(self) -> bool:
        """Whether the sample count has reached that of the next evaluation."""
        return self.run.samples >= self._next_due

    def start_interval(self, samples: int) -> None:
        """Make the next evaluation due at the first scheduled sample count above ``samples``."""
        self._due[0] = find_next_evaluation(self.run.plan.every, samples)

    @property
    def _next_due(self) -> int:
        return self._due[0] or find_next_evaluation(self.run.plan.every, 0)

    def _is_ending(self, samples: int) -> bool:
        """Return whether only the batches in flight remain, which the last evaluation should include."""
        return samples >= (self.run.budget.samples or math.inf)

    def snapshot_if_due(self) -> None:
        """Pause the run for an evaluation if one is due, and wait for it. Training threads call this after a batch."""
        run = self.run
        while self.is_due:
            run.clock.launch_lock.leave()
            with ExitStack() as locks:
                for lock in run.update_locks:
                    locks.enter_context(lock)
                synchronize(run.devices)  # The evaluation may run in another process, which cannot wait for this.
                locks.enter_context(run.pass_lock)  # Evaluation runs the model too.
                with run.counter_lock:
                    run.clock.pause()
                run.clock.wait_while_paused()

    def on_pause(self) -> None:
        """Evaluate the paused run and resume it."""
        if any(map(is_gpu, self.run.devices)):
            synchronize(self.run.devices)
            self.run.clock.count_paused_time()
        if self.is_due:
            self.evaluate_now()
        if isinstance(self.run.memory, SharedMemory):  # Worker processes cannot use the memory in this one's cache.
            release_gpu_memory(self.run.devices)
        self.run.clock.resume()

    def evaluate_now(self) -> None:
        """Evaluate the replicas' current weights, and start the next evaluation interval."""
        snapshot = self.take_snapshot(ends_interval=True)
        self.start_interval(snapshot.samples)
        self.evaluate(snapshot)
        if self.on_evaluation is not None:
            self._trim_heap()

    def evaluate(self, snapshot: Snapshot) -> None:
        """Score a snapshot, add it to `points`, and stop the run if the target or the callback says so."""
        is_last = self._is_ending(snapshot.samples)
        self._last_checksum = _checksum(snapshot) if is_last else None

        point, model = self._evaluate(snapshot)
        self.points.append(point)
        hold = self.run.plan.hold
        if sum(map(self._has_reached_target, self.points[-hold:])) == hold:
            self.stop_early()
        if not is_last:  # The weights may still change in a final synchronization, so result() reports that point.
            self._report(point, model)
            if self.on_evaluation is not None:
                self.reload_data()
        if self.is_interrupted():
            self.run.budget.close()
        self._discard_features(snapshot)
        synchronize(self.run.devices)  # Finish reading before training resumes.

    def stop_early(self) -> None:
        """End the run for good, unlike an interruption, after which ``train(resume=True)`` continues."""
        self.has_stopped_early = True
        self.run.budget.close()

    def build_averaged_model(self) -> nn.Module:
        """Return the averaged model of a paused or finished run, without an evaluation."""
        return self._build_average(self.take_snapshot())

    def copy_replica(self, replica: Replica) -> nn.Module:
        """Return a model with a copy of one replica's weights and buffers, on the device of the evaluations."""
        self._spare = None  # Keeps the peak memory at one temporary model.
        flats = [flat.to(self._device, copy=True) for flat in replica.flats]
        return self._build_model(flats, self.copy_changed_buffers(replica))

    def copy_changed_buffers(self, replica: Replica) -> list[Tensor | None]:
        """Copy a replica's buffers and frozen parameters, with None for each that still has its initial value."""
        return [
            None if has_same_values(buffer, initial) else buffer.detach().clone()
            for buffer, initial in zip(replica.buffers(), non_trainable_tensors(self.run.model), strict=True)
        ]

    def result(self, settings: dict[str, Any]) -> Result:
        """Evaluate the final weights and build the run's `Result`.

        Raises:
            Diverged: If a replica has non-finite weights.
        """
        run = self.run
        method = run.plan.method
        transport = run.transport
        for replica in self._local_replicas():
            if name := find_non_finite_layer(run, replica.layers):
                raise Diverged(
                    f"The weights of layer '{name}' are not finite at the end of training. {DIVERGENCE_ADVICE}"
                )
        final = self._finish_evaluations()
        self._trim_heap()
        waits = [seconds for seconds in run.loading_seconds if seconds]  # Not every thread takes batches.

        return Result(
            method=str(method),
            task=run.task.name,
            threads=method.threads,
            workers=method.workers,
            unit=run.clock.unit,
            samples=run.samples,
            updates=run.updates,
            seconds=run.clock.ended + self.points[-1].averaging_seconds,
            points=self.points,
            metric=run.task.score_name,
            bytes_put=sum(transport.bytes) + sum(run.collectives.bytes),
            merges=sum(transport.merges),
            skipped=sum(transport.skipped),
            lost=sum(transport.lost),
            evaluated="on the fly",
            waiting=run.trace.waiting(run.clock.ended) if run.trace.on else [],
            masses=self._masses(),
            settings=settings,
            model=separate_weights(self._build_average(final)),
            trace=run.trace,
            lost_workers=dict(run.failures),
            unscored=self.unscored,
            overflows=sum(replica.loss_scale.overflows for replica in run.replicas if replica.loss_scale),
            sampled_drift=None if self.drift_meter is None else self.drift_meter.mean,
            loading=fmean(waits) / run.clock.ended if waits else 0.0,
            host_load=self._measure_host_load(),
        )

    def _measure_host_load(self) -> float:
        """Return `Result.host_load`. Threads of one process share an interpreter, so their CPU times add up."""
        run = self.run
        by_process: dict[int, float] = defaultdict(float)
        for program in run.trace.programs:
            process = program.worker % run.workers if isinstance(run.memory, SharedMemory) else 0
            by_process[process] += program.cpu_seconds
        seconds = run.clock.ended - run.clock.started
        return min(1.0, max(by_process.values()) / seconds) if seconds > 0 else 0.0

    def _finish_evaluations(self) -> Snapshot:
        """Evaluate the final weights into `points`, and return the final snapshot."""
        final = self.take_snapshot()  # A resumed run must behave as if it had not been evaluated here.
        final.seconds = self.run.clock.ended

        previous = self.points[-1]
        is_duplicate = previous.samples == final.samples
        if is_duplicate:
            final.loss = previous.loss
        if is_duplicate and self._last_checksum is not None and self._last_checksum == _checksum(final):
            point = replace(previous, seconds=final.seconds + previous.averaging_seconds)
        else:
            point = self._evaluate(final)[0]

        # The final point replaces one at the same sample count, unless late updates moved the score across the target.
        if is_duplicate and self._has_reached_target(point) == self._has_reached_target(previous):
            self.points.pop()
        self.points.append(point)

        is_known = self._reported is previous and is_duplicate and point.score == previous.score
        if self.on_evaluation is not None and not is_known:
            self._report(point, self._build_average(final))
        return final

    def _discard_features(self, snapshot: Snapshot) -> None:
        """Call the loss once if hooks collect features for it, so that it consumes those of the test set."""
        run = self.run
        if run.plan.traits.collects_features:
            with preserve_global_state([self._device]):
                run.task.loss(self._build_average(snapshot), run.plan.load_trial_batch(self._device))

    def _report(self, point: Point, model: nn.Module) -> None:
        """Pass an evaluation to the user's callback, which may keep or modify the model."""
        if self.on_evaluation is not None:
            self._reported = point
            self._trim_heap()
            with preserve_global_state(self.run.devices):
                should_stop = self.on_evaluation(point, separate_weights(model))
            if is_bool(should_stop) and should_stop:  # A logger such as file.write() returns other true values.
                self.stop_early()

    def _trim_heap(self) -> None:
        """Release freed memory, so that the gradients and the copy made by `separate_weights` do not add up."""
        if self._can_share and count_bytes(self._local_replicas()[0].flats) > TRIM_ABOVE_BYTES:
            trim_heap()

    def _has_reached_target(self, point: Any) -> bool:
        """Return whether the run has a target score and the evaluation meets it."""
        target = self.run.budget.target
        return target is not None and is_target_met(point.score, target, bool(self.run.task.accuracy))

    def take_snapshot(self, ends_interval: bool = False) -> Snapshot:
        """Return the local replicas. With ``ends_interval``, later snapshots leave out the training losses so far."""
        run = self.run
        replicas = self._local_replicas()

        loss_sum, batches = self.loss_totals()
        loss = self.get_recent_loss(loss_sum, batches)
        if ends_interval:
            self._before[0] = loss_sum
            self._before[1] = float(batches)

        synchronize(run.devices)  # Counted updates may still be queued on the GPU.
        return Snapshot(
            samples=run.samples,
            updates=run.updates,
            seconds=run.clock.now() if run.samples else 0.0,
            loss=loss,
            layers=[replica.flats for replica in replicas],
            buffers=[self.copy_changed_buffers(replica) for replica in replicas],
            weights=self._averaging_weights(),
        )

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

    def _evaluate(self, snapshot: Snapshot) -> tuple[Point, nn.Module]:
        """Score worker 0's replica and then the averaged model, in the same temporary memory."""
        worker0_score = None
        if not self.run.plan.score_worker0:
            worker0_score = math.nan
        elif not _are_replicas_equal(snapshot):
            self._spare = self._take_layers(snapshot)
            scratch = [target.copy_(flat) for target, flat in zip(self._spare, snapshot.layers[0])]
            worker0_score = self._score(self._build_model(scratch, snapshot.buffers[0]))
            self._discard_features(snapshot)
        build_model, drift, drift_layers = self._average(snapshot, reuse=self.on_evaluation is None)
        model = build_model()
        metrics = self._measure(model, build_model)
        averaged_score = metrics[self.run.task.score_name]

        # A batch's loss is recorded before its update. When several updates complete close together, the first
        # evaluation therefore includes all of their losses, and the following ones have none.
        has_no_loss = math.isnan(snapshot.loss) and self.points
        averaging_seconds = self._get_averaging_seconds(snapshot)
        point = Point(
            samples=snapshot.samples,
            updates=snapshot.updates,
            seconds=snapshot.seconds + averaging_seconds,
            loss=self.points[-1].loss if has_no_loss else snapshot.loss,
            score=averaged_score,
            score_worker0=averaged_score if worker0_score is None else worker0_score,
            drift=drift,
            drift_layers=drift_layers,
            averaging_seconds=averaging_seconds,
            metrics=metrics,
        )
        return point, model

    def _get_averaging_seconds(self, snapshot: Snapshot) -> float:
        """Return how long the simulated network would take to form the averaged model with one all-reduce."""
        network = self.run.network
        first, *others = snapshot.layers
        if network is None or all(all(map(has_same_values, first, flats)) for flats in others):
            return 0.0
        return network.link.all_reduce_time(count_bytes(first), len(snapshot.layers))

    def measure_drift(self) -> float:
        """Return the current drift of the replicas, without an evaluation."""
        layers = [replica.flats for replica in self._local_replicas()]
        snapshot = Snapshot(0, 0, 0.0, 0.0, layers=layers, buffers=[], weights=self._averaging_weights())
        return average_into([torch.empty_like(flat) for flat in layers[0]], snapshot)[0]

    @property
    def _device(self) -> torch.device:
        return self._local_replicas()[0].device

    @property
    def _can_share(self) -> bool:
        """Whether copy-on-write is safe, because a single thread, and no CUDA stream, writes to the only replica."""
        return len(self.run.trace.programs) == 1 and self.run.workers == 1 and self._device.type == "cpu"

    def _build_average(self, snapshot: Snapshot) -> nn.Module:
        build_model, _, _ = self._average(snapshot)
        return build_model()

    def _average(self, snapshot: Snapshot, reuse: bool = False) -> tuple[ModelBuilder, float, tuple[float, ...]]:
        """Return a function that builds the averaged model, the drift and each layer's drift.

        The function's models share their weights, which ``reuse`` lets the next call overwrite.
        """
        first = snapshot.layers[0]
        if len(snapshot.layers) == 1:
            flats = [lazy_clone(flat) if self._can_share else flat.to(self._device, copy=True) for flat in first]
            return partial(self._build_model, flats, snapshot.buffers[0]), 0.0, (0.0,) * len(flats)

        flats = self._take_layers(snapshot)
        if reuse and self._device.type == "cpu":  # New CPU memory costs page faults, whereas PyTorch caches GPU memory.
            self._spare = flats
        drift, drift_layers = average_into(flats, snapshot)
        included = list(compress(snapshot.buffers, map(any, snapshot.weights)))  # A lost worker has zero weight.
        if self.run.plan.method._broadcasts_buffers:
            del included[1:]
        buffers = combine_buffers(included, self.run.model, self._device)
        return partial(self._build_model, flats, buffers), drift, drift_layers

    def _take_layers(self, snapshot: Snapshot) -> list[Tensor]:
        """Return uninitialized flat layers for one model."""
        flats = self._spare or [torch.empty_like(flat, device=self._device) for flat in snapshot.layers[0]]
        self._spare = None
        return flats

    def _build_model(self, flats: list[Tensor], buffers: list[Tensor | None]) -> nn.Module:
        """Return the result of `_wrap_layers` with the run's model state."""
        return self.run.model_states.apply_to(self._wrap_layers(flats, buffers))

    def _wrap_layers(self, flats: list[Tensor], buffers: list[Tensor | None]) -> nn.Module:
        """Create a model that aliases flat layers and shares frozen weights. A buffer that is None keeps its value."""
        parameters = dict(self.run.model.named_parameters())
        weights: dict[Tensor, Tensor] = {}
        for layer, flat in zip(self._local_replicas()[0].layers, flats, strict=True):
            weights.update(zip((parameters[name] for name in layer.names), layer.over(flat)))

        model = copy_model(self.run.model, lambda parameter: weights[parameter].data)
        for target, buffer in zip(non_trainable_tensors(model), buffers, strict=True):
            if buffer is not None:
                target.data.copy_(buffer)
        return model

    def _score(self, model: nn.Module) -> float:
        """Return a model's test score, or NaN on failure."""
        with self._scoring():
            return score(model, self.run.task, self._batch_size, self.run.plan.traits.has_state)
        return math.nan

    def _measure(self, model: nn.Module, build_model: ModelBuilder) -> dict[str, float]:
        """Return all test metrics of a model, with NaN for those that a failure has left out."""
        task = self.run.task
        has_state = self.run.plan.traits.has_state
        loss_size = min(self._batch_size, self._default_batch_size)
        metrics = dict.fromkeys([task.score_name, "loss", *task.metrics], math.nan)
        with self._scoring():
            metrics.update(measure(model, build_model, task, self._batch_size, loss_size, has_state))
        if self.unscored and math.isnan(metrics[task.score_name]) and self.run.budget.target is not None:
            self.run.budget.close()  # Without scores, the run cannot detect that it has reached the target.
        return metrics

    @property
    def _batch_size(self) -> int:
        """The test batch size that the checks before training have chosen, which may exceed the default."""
        return self.run.plan.traits.eval_batch_size or self._default_batch_size

    @property
    def _default_batch_size(self) -> int:
        return eval_batch_size(self.run.task, self.run.budget.batch_size // self.run.plan.micro_batches)

    @contextmanager
    def _scoring(self) -> Iterator[None]:
        """Preserve the RNG state, and record an exception in `unscored`, so that it never loses a trained model."""
        try:
            with preserve_global_state([self._device]):
                yield
        except Exception as error:
            self.unscored = self.unscored or f"{type(error).__name__}: {error}"


def separate_weights(model: nn.Module) -> nn.Module:
    """Prepare a model for saving, and return it. Trained parameters get their own storage; see also `keep_on_gpu`."""
    for parameter in model.parameters():
        if parameter.requires_grad:
            # CUDA cannot share a sliced storage with other processes. Each flat layer is freed once it is copied.
            parameter.data = with_own_storage(parameter.data) if parameter.is_cpu else parameter.data.clone()
    device = device_of(model)
    # Sharing with the caller's model is safe while the GPU stays current, so end it only if memory is plentiful.
    has_other_gpus = is_gpu(device) and torch.accelerator.device_count() > 1
    return keep_on_gpu(model, has_other_gpus and 2 * count_bytes(model.parameters()) < get_free_memory(device))


def _are_replicas_equal(snapshot: Snapshot) -> bool:
    """Return whether all replicas of a snapshot have the same weights and buffers."""
    first, *others = [[*layers, *buffers] for layers, buffers in zip(snapshot.layers, snapshot.buffers)]
    for tensors in others:
        for mine, theirs in zip(first, tensors):
            if mine is not theirs and (mine is None or theirs is None or not has_same_values(mine, theirs)):
                return False
    return True


def _checksum(snapshot: Snapshot) -> object:
    """Return a value that changes with a snapshot's weights, and is much cheaper than an evaluation."""
    layers = [int(flat.view(torch.int64).sum()) for flats in snapshot.layers for flat in flats if len(flat)]
    changed = [buffer for buffers in snapshot.buffers for buffer in buffers if buffer is not None]
    buffers = [(buffer.float() if buffer.itemsize == 1 else buffer).sum().item() for buffer in changed]  # For float8.
    return layers, buffers, snapshot.weights


def _describe_divergence(run: Run, view: View, batch: Batch, loss: float) -> str:
    """Build the error message for a non-finite loss: where it occurred and what to try."""
    if name := find_non_finite_layer(run, view.layers):
        advice = f"The first layer with non-finite weights is '{name}'. {DIVERGENCE_ADVICE}"
    else:
        largest = max(float(layer.flat.abs().max()) for layer in view.layers)
        advice = (
            f"All weights are finite, and the largest magnitude is {largest:.2g}. {DIVERGENCE_ADVICE} If the weights "
            "are small, first check the loss function and the data in this batch."
        )
    location = f"{view.program}, batch {batch.index}, learning rate {batch.lr:g}"
    return f"Training diverged: the loss is {loss} at {location}. {advice}"


def find_non_finite_layer(run: Run, layers: list[Layer]) -> str:
    """Name the first layer with NaN or infinite weights that it did not have initially, or return an empty string."""

    def is_non_finite(name: str, tensor: Tensor) -> bool:
        initial = run.plan.traits.initial_magnitudes.get(name, 0.0)
        if math.isfinite(initial):
            return not tensor.isfinite().all()
        return math.isinf(initial) and bool(tensor.isnan().any())

    # The sum needs no extra memory, so test it first. It can also overflow, so confirm element by element.
    suspects = [layer for layer in layers if not layer.flat.sum().isfinite()]
    return next((layer.name for layer in suspects if any(map(is_non_finite, layer.names, layer.tensors))), "")
