"""The result of a training run: averaged model, evaluation history, counters and trace."""

import math
from collections import Counter
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

from torch import nn
lazy from matplotlib import pyplot as plt
lazy from matplotlib.axes import Axes

from ...display.json_output import replace_non_finite, write_json
from ...errors import ArgumentError, choose, positive_int, warn
from ...runtime.gpu.simulated import is_simulated
from ...runtime.scheduling.trace import Trace
from ..checkpoint.overwrite import describe_split, read_existing, write_with_doubt
from ..checkpoint.single_rank import write_single_rank
from .score import is_target_met

AXES = ("samples", "updates", "seconds")
LOADING_LIMIT = 0.25  # From this value of `Result.loading` on, reports say that loading limited the run.
HOST_LIMIT = 0.7  # The same for `Result.host_load`. A thread that waits for its GPU takes no CPU time.


def advise_on_host_limit(has_graphs: bool) -> str:
    """Return what to do about a run that the host has limited, as a clause."""
    if has_graphs:
        return "use larger batches, or pass layers='block' and trace=False in addition to cuda_graphs=True"
    return "pass cuda_graphs=True if the method and the model allow it, or use larger batches"


@dataclass(frozen=True)
class Point:
    """One evaluation of the averaged model on the test set.

    Attributes:
        samples: Training samples processed so far.
        updates: Updates applied so far.
        seconds: Time on the run's clock, plus ``averaging_seconds``.
        loss: Mean training loss since the previous evaluation. The test loss is ``metrics["loss"]``.
        score: Test accuracy of the averaged model, or its test loss if the task defines no accuracy.
        score_worker0: The same metric for worker 0's replica. NaN with ``score_worker0=False``.
        drift: Mean squared distance of the replicas from the averaged model, divided by that model's squared norm.
        drift_layers: Drift of each layer.
        averaging_seconds: Time for the all-reduce that would form the averaged model if training stopped here. It is 0
            without ``link=``, and if the replicas are equal.
        metrics: Test metrics of the averaged model by name: "accuracy" if the task defines it, "loss", and the task's
            ``metrics``. A point that a release before 0.22 has stored has only the score.
    """

    samples: int
    updates: int
    seconds: float
    loss: float
    score: float
    score_worker0: float
    drift: float
    drift_layers: tuple[float, ...] = field(repr=False)
    averaging_seconds: float = 0.0
    metrics: dict[str, float] = field(default_factory=dict, hash=False)


def load_point(saved: dict[str, Any], score_name: str) -> Point:
    """Rebuild a point from the fields that a checkpoint or a JSON file has stored, where None stands for NaN."""

    def restore(values: dict[str, Any]) -> dict[str, Any]:
        return {name: math.nan if value is None else value for name, value in values.items()}

    fields = restore(saved)
    fields |= {name: math.inf for name in ("seconds", "averaging_seconds") if saved.get(name, 0) is None}
    fields["drift_layers"] = tuple(saved["drift_layers"])
    fields["metrics"] = restore(saved.get("metrics", {score_name: saved["score"]}))
    return Point(**fields)


def format_metrics(metrics: dict[str, float]) -> str:
    """Format metrics as in "accuracy 81.2%, loss 0.5312"."""
    return ", ".join(f"{name} {value:{'.1%' if name == 'accuracy' else '.4g'}}" for name, value in metrics.items())


@dataclass
class Result:
    """The result of a finished training run.

    If a forward pass changes the model's state, ``model`` has the state of the lowest surviving worker. The model may
    share its frozen weights with other models, so call `copy.deepcopy` on it before using it from several threads. On a
    machine with several GPUs, do not call ``torch.cuda.set_device`` between training and saving it. Saving may copy the
    shared weights, and PyTorch allocates that copy on the current GPU.

    Attributes:
        method: The method's constructor call, such as "LayUp(workers=4)".
        task: Name of the task.
        threads: Number of training threads.
        workers: Number of data-parallel workers.
        unit: Unit of ``seconds``: "s" for wall-clock time or "virtual s" for the virtual clock.
        samples: Total number of training samples processed.
        updates: Total number of updates applied.
        seconds: Training time, without setup, evaluation and checkpoints. With ``link=``, it includes the final
            averaging of the replicas.
        points: Evaluation history, one `Point` per evaluation.
        metric: Meaning of the scores: "accuracy" or "loss".
        bytes_put: Bytes sent between replicas or blocks, including replies and all-reduces.
        merges: Number of messages merged into a replica.
        skipped: Number of sends that were skipped.
        lost: Number of messages that were lost.
        evaluated: "on the fly". Results stored by earlier releases may also say "afterwards".
        waiting: Fraction of time that each thread was idle (see `Trace.waiting`). Empty with ``trace=False``, and for
            a checkpoint that was only read.
        masses: Each replica's weight in the averaged model, as set by the exchange rule, indexed [worker][layer].
        settings: The settings needed to reproduce the run.
        model: The averaged model.
        trace: The event trace. Empty with ``trace=False``.
        lost_workers: For each failed worker, the cause and the push-sum weight lost with it. The averaged model
            excludes these workers.
        unscored: The first evaluation error that made a score or a named metric NaN, or an empty string.
        state: Function that builds the checkpoint for `save`.
        overflows: Number of batches whose float16 gradients overflowed, and whose remaining updates were skipped.
        unsaved: Why the final checkpoint was not written to ``save=``, or an empty string.
        sampled_drift: The time average of drift, if it was sampled between evaluations. Use `mean_drift`.
        loading: Fraction of the time that the threads which take batches spent waiting for a Dataset. It is 0 for
            tensors, and on the virtual clock.
        host_load: Fraction of the time since the last checkpoint that the busiest Python interpreter spent on the
            CPU for the training threads. It is 0 unless they train on GPUs. CUDA spins while ``Tensor.item()`` waits,
            so such waits count too, including those of ``max_grad_norm`` and of float16's overflow check.
    """

    method: str
    task: str
    threads: int
    workers: int
    unit: str
    samples: int
    updates: int
    seconds: float
    points: list[Point]
    metric: str
    bytes_put: int
    merges: int
    skipped: int
    lost: int
    evaluated: str
    waiting: list[float]
    masses: list[list[float]]
    settings: dict[str, Any]
    model: nn.Module = field(repr=False)
    trace: Trace = field(repr=False)
    lost_workers: dict[int, str] = field(default_factory=dict)
    unscored: str = ""
    state: Callable[[], dict[str, Any]] | None = field(default=None, repr=False)
    overflows: int = 0
    unsaved: str = ""
    sampled_drift: float | None = None
    loading: float = 0.0
    host_load: float = 0.0

    @property
    def score(self) -> float:
        """Final test accuracy of the averaged model, or its test loss if the task defines no accuracy."""
        return self.points[-1].score

    @property
    def metrics(self) -> dict[str, float]:
        """Final test metrics of the averaged model by name, as in `Point`."""
        return self.points[-1].metrics

    @property
    def perplexity(self) -> float:
        """Final test perplexity, exp(loss). A language model that guesses uniformly among k tokens has perplexity k.

        Raises:
            ArgumentError: If the task is scored by accuracy.
        """
        if self.metric != "loss":
            raise ArgumentError(
                f"Perplexity is exp(loss), but {self.task} is scored by {self.metric}. Use .score instead."
            )
        return math.exp(self.score)

    @property
    def samples_per_second(self) -> float:
        """Training throughput, in samples per second on the run's clock."""
        return self.samples / self.seconds if self.seconds else math.nan

    @property
    def mean_drift(self) -> float:
        """The time average of drift.

        A traced run on the virtual clock samples it about a hundred times. Otherwise it is interpolated between the
        evaluations, which can miss the rhythm of a method that trains in rounds.
        """
        if self.sampled_drift is not None:
            return self.sampled_drift
        times = [point.seconds - point.averaging_seconds for point in self.points]
        if not all(map(math.isfinite, times)):  # The averaging never ends on a network that loses every message.
            times = [float(point.samples) for point in self.points]
        curve = zip(times, (point.drift for point in self.points))
        area = sum((end - start) * (before + after) / 2 for (start, before), (end, after) in pairwise(curve))
        return area / (times[-1] - times[0]) if times[-1] > times[0] else self.points[-1].drift

    @property
    def is_link_unused(self) -> bool:
        """Whether the run had a ``link=`` but sent nothing over it, as with workers that share memory."""
        has_link = self.settings.get("link") not in (None, "None")
        return has_link and self.samples > 0 and not self.bytes_put and not self.points[-1].averaging_seconds

    @property
    def is_host_limited(self) -> bool:
        """Whether Python was busy for most of a run on GPUs, so that these probably waited for work."""
        return self.host_load >= HOST_LIMIT

    @property
    def unit_label(self) -> str:
        """The time unit to display: ``unit``, with a label if the run used simulated GPUs."""
        return f"{self.unit} on simulated GPUs" if is_simulated(self.settings.get("devices", ())) else self.unit

    def to_target(self, target: float, x: str = "seconds", hold: int = 1) -> float:
        """Return the time, samples or updates that the averaged model needed to first reach a score.

        Args:
            target: The accuracy to reach, or the loss if the task defines no accuracy.
            x: Unit of the return value: "samples", "updates" or "seconds".
            hold: Number of consecutive evaluations that must meet the target. The first of them counts.

        Returns:
            A value interpolated linearly between two evaluations of the trained model, or infinity if the target was
            never reached. If `is_upper_bound`, it is an upper bound: the first evaluation that meets the target. With
            ``link=``, the time includes one all-reduce that forms the averaged model.
        """
        positions, scores = self.curve(x)
        index = self._find_target(target, hold)
        if index is None:
            return math.inf
        if index == 0:  # A run that stops there has still taken a moment on the wall clock.
            return 0.0
        if self.is_upper_bound(target, hold) or math.isinf(positions[index]):
            return positions[index]

        fraction = min(1.0, (target - scores[index - 1]) / (scores[index] - scores[index - 1]))
        start, end = positions[index - 1 : index + 1]
        if x == "seconds":  # The averaging is charged in full, wherever between two evaluations the target is met.
            before, after = (point.averaging_seconds for point in self.points[index - 1 : index + 1])
            start += max(0.0, after - before)
        return start + fraction * (end - start)

    def is_upper_bound(self, target: float, hold: int = 1) -> bool:
        """Return whether `to_target` is only an upper bound, because only the untrained score precedes the target.

        The untrained model's score says nothing about when the target was met, because early progress is not linear.
        Later evaluations can repeat that score, as during a warm-up from a learning rate of 0.
        """
        index = self._find_target(target, hold)
        if index is None:
            return False
        # Averaging equal replicas can round their weights.
        return all(math.isclose(point.score, self.points[0].score, rel_tol=1e-6) for point in self.points[1:index])

    def _find_target(self, target: float, hold: int) -> int | None:
        """Return the index of the first of ``hold`` consecutive points that meet a target, or None."""
        positive_int("hold", hold)
        is_met = [is_target_met(point.score, target, self.metric == "accuracy") for point in self.points]
        return next((index for index in range(len(is_met)) if sum(is_met[index : index + hold]) == hold), None)

    def summary(self) -> str:
        """Return a short report of the run: metrics, time, throughput, drift, staleness and any failures."""
        last = self.points[-1]
        threads = "1 thread" if self.threads == 1 else f"{self.threads} threads"
        lines = [
            f"{self.method} on {self.task}: test {format_metrics({self.metric: last.score} | last.metrics)} "
            f"(averaged model) after {self.samples:,} samples",
            f"  {self.seconds:.2f} {self.unit_label}, {self.samples_per_second:,.0f} samples/{self.unit_label}, "
            f"{threads}, {self.updates:,} updates",
        ]

        if self.workers > 1 and len(self.masses) > 1:
            worker0 = f"worker 0 {format_metrics({self.metric: last.score_worker0})}, "
            worker0 *= self.settings.get("score_worker0", True)
            lines.append(f"  {worker0}mean drift {self.mean_drift:.2g}, {self.bytes_put / 1e6:,.1f} MB sent")
        if self.is_link_unused:
            lines.append("  link= does not apply: this method sent nothing over the network")
        elif last.averaging_seconds:
            lines.append(f"  the time includes {last.averaging_seconds:.3g} {self.unit} for the final averaging")
        if self.trace.on:
            lines.append(f"  staleness: mean {self.trace.mean_staleness():.2f}, max {self.trace.max_staleness()}")
        if self.loading >= LOADING_LIMIT:
            lines.append(
                f"  loading limited this run: workers waited for data {self.loading:.0%} of the time, so pass a "
                "DataLoader with more num_workers"
            )
        if self.is_host_limited:
            advice = advise_on_host_limit(self.settings.get("cuda_graphs", False))
            lines.append(f"  the host limited this run: Python was busy {self.host_load:.0%} of the time, so {advice}")
        if self.overflows:
            lines.append(f"  float16 gradients overflowed in {self.overflows:,} batches, which skipped updates")
        if self.unscored:
            lines.append(f"  the trained model is in .model, but evaluation failed: {self.unscored}")
        if self.unsaved:
            lines.append(f"  {self.unsaved}")
        lines += [f"  lost: worker {worker} {cause}" for worker, cause in self.lost_workers.items()]
        if self.lost or self.skipped:
            lines.append(f"  {self.lost} messages lost, {self.skipped} sends skipped")
        return "\n".join(lines)

    def curve(self, x: str = "samples", metric: str | None = None) -> tuple[list[float], list[float]]:
        """Return a learning curve as (x values, y values).

        Args:
            x: "samples", "updates" or "seconds".
            metric: Name of a test metric, such as "loss". Default: the score. It is NaN where a resumed run lacked it.
        """
        choose("x", x, AXES)
        positions = [float(getattr(point, x)) for point in self.points]
        if metric is None:
            return positions, [point.score for point in self.points]
        choose("metric", metric, dict.fromkeys(name for point in self.points for name in point.metrics))
        return positions, [point.metrics.get(metric, math.nan) for point in self.points]

    def plot(self, x: str = "samples", ax: Axes | None = None, metric: str | None = None) -> Axes:
        """Plot a `curve`, and return the Matplotlib axes."""
        xs, ys = self.curve(x, metric)
        ax = ax or plt.subplots()[1]
        ax.plot(xs, ys, marker="o", label=self.method)
        ax.set_xlabel(f"{x} ({self.unit_label})" if x == "seconds" else x)
        ax.set_ylabel(f"test {metric or self.metric}", parse_math=False)
        return ax

    def staleness(self) -> Counter[int]:
        """Return the number of layer updates at each staleness, summed over all layers."""
        return self.trace.staleness()

    def to_dict(self) -> dict[str, Any]:
        """Convert the result to a JSON-ready dict without the model and the events. Non-finite numbers become None."""
        excluded = ("model", "trace", "points", "state")
        plain = {name: value for name, value in vars(self).items() if name not in excluded}
        plain["points"] = [asdict(point) for point in self.points]
        plain["trace"] = {"on": self.trace.on, "layers": self.trace.layers, "programs": self.trace.save()}
        plain["staleness"] = {str(tau): count for tau, count in sorted(self.staleness().items())}
        if self.unit_label != self.unit:
            plain["unit_label"] = self.unit_label
        return dict(replace_non_finite(plain))

    @classmethod
    def from_dict(cls, plain: dict[str, Any]) -> Result:
        """Rebuild a result from the output of `to_dict`. It has no model weights and no trace events."""
        trace = Trace(plain["threads"], plain["trace"]["layers"], on=plain["trace"]["on"])
        trace.load(plain["trace"]["programs"])

        arguments = {name: value for name, value in plain.items() if name not in ("staleness", "unit_label")}
        arguments.update(
            seconds=math.inf if plain["seconds"] is None else plain["seconds"],
            points=[load_point(saved, plain["metric"]) for saved in plain["points"]],
            trace=trace,
            lost_workers={int(worker): cause for worker, cause in plain["lost_workers"].items()},
            model=MissingModel(),
        )
        return cls(**arguments)

    def save(self, path: str | Path) -> Path:
        """Write a checkpoint from which `minilayup.resume` can continue training with a larger budget.

        As with ``save=``, an existing ``run.pt`` that this run does not continue is kept as ``run.1.pt``, and frozen
        weights are written to a shared file in the same folder.

        Returns:
            The file that was written. A doubtful state, as after a loss explosion, does not replace an existing
            ``run.pt``. It is written to ``run.doubtful.pt``, with a warning.

        Raises:
            ArgumentError: If the result has no training state, for example because it was loaded from JSON.
            DataError: If the file cannot be written.
            Diverged: If the state of the optimizer or the method is not finite. An existing file is unchanged.
        """
        if self.state is None:
            raise ArgumentError(
                "This result has no training state to checkpoint. Call save() on a result of train() or resume()."
            )
        state = self.state()
        is_leader = self.settings.get("rank") == self.settings.get("leader")  # Both are None without torchrun.
        if not is_leader:
            return write_single_rank(path, state)

        def find_doubt(checkpoint: Path) -> str:
            return describe_split(state, read_existing(checkpoint)) if state["ranks"] and state["lost"] else ""

        path, message = write_with_doubt(path, state, find_doubt)
        if message:
            warn(message)
        return path

    def to_json(self, path: str | Path) -> Path:
        """Write the result to a JSON file, without the model and the trace events."""
        return write_json(path, self.to_dict())


class MissingModel(nn.Module):
    """A placeholder for the model of a result loaded from JSON. Using it raises an `ArgumentError`."""

    def _raise_error(self, *_: Any, **__: Any) -> Any:
        raise ArgumentError("This result was loaded from a file that has no weights. Train again to get the model.")

    forward = named_parameters = named_buffers = state_dict = _raise_error
