"""Short training runs on the learner's machine, each with the virtual clock's prediction for comparison."""

import sys
import time
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import median
from typing import Any, NamedTuple

import torch

from .. import models, tasks
from ..core.gpu import use_stream
from ..data.datasets import CHARACTERS, WINDOW
from ..errors import ArgumentError, choose, ignore_warnings, warn
from ..experiments import simulation
from ..experiments.comparison import format_count, has_graphs
from ..host.limits import cores
from ..host.process_state import RNG_LOCK, preserve_torch_state
from ..methods import SGD, Method
from ..runtime.gpu.graphs import CapturedPasses
from ..runtime.gpu.simulated import is_simulated
from ..runtime.gpu.streams import Streams, get_device_name, get_free_memory, synchronize
from ..task import Task
from ..trainer.config.devices import describe_cpu_build, gpus
from ..trainer.engines.in_process import Virtual
from ..trainer.results.result import Result
from ..trainer.train import train
from ..weights.replica import Replica
from .measurements import Measurement, PredictionChart, Statistics
from .resources import alone

WORKLOADS = ("vision", "language")
# The lessons' sliders allow this many batches in flight. Each keeps activations, given here per sample, and its stream
# keeps gradients and workspaces. The factor allows for temporary tensors and for the allocator's fragmentation.
MAX_IN_FLIGHT = 20
ACTIVATION_BYTES = {"vision": 3.7e6, "language": 10.3e6}
STREAM_BYTES = 80e6
MEMORY_FACTOR = 1.4
LEARNING_RATE = 0.01  # Small, because stale gradients lower the stability limit.
STEADY_BATCHES = 512  # Threads start in lockstep with empty queues, so fewer would predict too little staleness.
CURVE_POINTS = 8  # Evaluations in a run that has the throughput of one worker.
MIN_CURVE_BATCHES = 16  # Between evaluations, because each can shift the measured time by a part of a step.
# The arguments of `train` that the simulation needs, because they change timing or communication.
TIMING_OPTIONS = ("slow", "link", "layers", "micro_batches")
# These change the cost of a step, which `Hardware.time_step` measures without them.
UNPREDICTED_OPTIONS = (
    "devices",
    "rule",
    "optimizer",
    "autocast",
    "channels_last",
    "max_grad_norm",
    "max_layer_grad_norm",
)


class Workload(NamedTuple):
    """A training job whose size suits the machine.

    Attributes:
        task: The model, data and loss.
        batch_size: Samples per batch.
        seconds: Wall-clock duration of one run.
    """

    task: Task
    batch_size: int
    seconds: float


class StepTime(NamedTuple):
    """The seconds that one worker needs for a batch on an otherwise idle device.

    Attributes:
        forward: The forward pass.
        backward: The backward pass.
        total: The whole step, including the update and loading the batch.
    """

    forward: float
    backward: float
    total: float


@dataclass
class Hardware:
    """The devices of this machine, with methods to train on them.

    Attributes:
        gpus: Names of the usable GPUs, such as "cuda:0".
        cores: Number of CPU cores that this process may use.
        fast: Whether to shorten all runs, as ``MINILAYUP_FAST`` does.
    """

    gpus: list[str] = field(default_factory=gpus)
    cores: int = field(default_factory=lambda: len(cores()))
    fast: bool = False
    _workloads: dict[str, Workload] = field(default_factory=dict, init=False, repr=False)
    _step_times: dict[tuple[str, bool, bool, int], StepTime] = field(default_factory=dict, init=False, repr=False)
    _has_fallen_back: bool = field(default=False, init=False, repr=False)

    def __str__(self) -> str:
        names = [f"{gpu} ({get_device_name(gpu)})" for gpu in self.gpus]
        label = "Simulated GPUs" if is_simulated(self.gpus) else "GPUs"
        text = f"CPU cores: {self.cores}. {label}: {', '.join(names) or 'none, so real runs use the CPU'}."
        return text if names else f"{text} {describe_cpu_build()}".strip()

    @property
    def device(self) -> str:
        """The first GPU, or "cpu" if there is none."""
        return self.gpus[0] if self.gpus else "cpu"

    def devices(self, count: int) -> list[str]:
        """Return up to ``count`` GPUs, or ``["cpu"]`` if there is none."""
        return self.gpus[:count] or ["cpu"]

    def workload(self, name: str = "vision") -> Workload:
        """Return the "vision" or "language" workload. With a GPU, its model is large and its batches fit."""
        choose("workload", name, WORKLOADS)
        if name not in self._workloads:
            has_physical_gpu = bool(self.gpus) and not is_simulated(self.gpus)
            workload = create_workload(name, is_large=has_physical_gpu)
            if has_physical_gpu:
                free = min(get_free_memory(torch.device(gpu)) for gpu in self.gpus[:4])
                fitting = (free / MAX_IN_FLIGHT - STREAM_BYTES) / (MEMORY_FACTOR * ACTIVATION_BYTES[name])
                workload = workload._replace(batch_size=max(8, int(min(fitting, workload.batch_size)) // 8 * 8))
            if self.fast:
                task = tasks.python_source("small-gpt") if name == "language" else workload.task
                workload = workload._replace(task=task, seconds=workload.seconds / 8)
            self._workloads[name] = workload
        return self._workloads[name]

    def train(self, method: Method, workload: str = "vision", **options: Any) -> Result:
        """Train for a few seconds on this machine, without a prediction.

        On GPUs, the passes are replayed from CUDA graphs if that is possible. Only the first run that cannot warns.

        Args:
            method: The training method.
            workload: "vision" or "language", see `workload`.
            **options: Arguments for `minilayup.train`.
        """
        alone()
        task, batch_size, seconds = self.workload(workload)
        devices = self.devices(method.max_devices)
        defaults: dict[str, Any] = {"devices": devices, "batch_size": batch_size, "cuda_graphs": "auto"}
        if not options.keys() & {"samples", "epochs"}:
            defaults["seconds"] = seconds
        options = defaults | options
        with ignore_warnings("Training without CUDA graphs") if self._has_fallen_back else nullcontext():
            result = _train(task, method, **options)
        self._has_fallen_back |= options["cuda_graphs"] == "auto" and not has_graphs(result)
        return result

    def time_step(self, workload: str = "vision", *, cuda_graphs: bool = True, trace: bool = True) -> StepTime:
        """Measure one worker's step on `device`. The predictions of the cell's later runs derive from the result.

        Args:
            workload: "vision" or "language", see `workload`.
            cuda_graphs: Whether to replay the passes from CUDA graphs if that is possible.
            trace: Whether to record a trace, which makes a step on a GPU slower.
        """
        task, batch_size, seconds = self.workload(workload)
        result = self.train(SGD(), workload, seconds=seconds / 2, cuda_graphs=cuda_graphs and "auto", trace=trace)
        time_passes = _time_replays if has_graphs(result) else _time_passes
        forward, backward = time_passes(task, batch_size, torch.device(self.device), repeats=3 if self.fast else 9)
        total = batch_size / result.samples_per_second
        scale = min(1.0, total / (forward + backward))  # In a run, consecutive passes can overlap on a GPU.
        step = StepTime(scale * forward, scale * backward, total)
        self._step_times[workload, cuda_graphs and bool(self.gpus), trace, _count_cells()] = step
        return step

    def _get_step_time(self, workload: str, cuda_graphs: bool, trace: bool) -> StepTime:
        """Return the cell's `time_step` for these arguments, after measuring it if there is none."""
        step = self._step_times.get((workload, cuda_graphs and bool(self.gpus), trace, _count_cells()))
        return step or self.time_step(workload, cuda_graphs=cuda_graphs, trace=trace)

    def run(
        self, method: Method, label: str | None = None, workload: str = "vision", curve: bool = False, **options: Any
    ) -> Measurement:
        """Train for a few seconds on this machine, and predict the same run on the virtual clock.

        The virtual clock gives every thread a processor of its own. The predicted throughput is therefore limited to
        that of one worker, times the number of GPUs or CPU cores that the run can use. If the time limit expires before
        the first batch starts, the run is repeated with two batches per thread and no time limit.

        On GPUs, the run uses CUDA graphs as in `train`. The runs of one notebook cell that agree in ``cuda_graphs`` and
        ``trace`` share one `time_step`, so that their predictions are comparable. Running the cell again measures it
        again.

        Args:
            method: The training method.
            label: Name of the run in reports. Default: the method's constructor call.
            workload: "vision" or "language", see `workload`.
            curve: Whether to evaluate the model during the run, for ``result.curve()``. The clock stops meanwhile.
            **options: Arguments for `minilayup.train`, such as ``slow={0: 3.0}``. A ``link`` is in wall-clock seconds.
                Those in `UNPREDICTED_OPTIONS` apply only to the real run, and cause a warning.

        Raises:
            ArgumentError: If an argument is invalid.
            RuntimeError: If another run is active in the background.
        """
        engine = options.get("engine", "processes" if method.needs_processes else "threads")
        if engine == "virtual" or isinstance(engine, Virtual):
            raise ArgumentError("engine='virtual' is not a run on your hardware. Remove it, or call lu.train.")
        if "batch_size" in options:
            raise ArgumentError("The workload sets batch_size, because predictions hold only for it. Call lu.train.")
        if ignored := [f"{name}=" for name in UNPREDICTED_OPTIONS if name in options]:
            warn(f"The real run uses {', '.join(ignored)}, but the prediction assumes plain SGD on {self.device}.")

        alone()
        task, batch_size, seconds = self.workload(workload)
        trace = options.get("trace", True)
        defaults = {"engine": engine}
        if curve:
            step = self._get_step_time(workload, bool(options.get("cuda_graphs", True)), trace)
            batches = max(MIN_CURVE_BATCHES, round(seconds / step.total / CURVE_POINTS))
            defaults |= {"evaluate_every": batches * batch_size, "test_samples": 64 if self.fast else 512}
        result = self.train(method, workload, **defaults | options)
        step = self._get_step_time(workload, has_graphs(result), trace)

        devices = list(dict.fromkeys(result.settings["devices"]))
        is_cpu = devices == ["cpu"]
        limit = (self.cores if is_cpu else len(devices)) * batch_size / step.total
        timing_options = {name: options[name] for name in TIMING_OPTIONS if name in options}
        predicted = predict(task, method, batch_size, step, 64 if self.fast else STEADY_BATCHES, **timing_options)
        seconds = result.seconds - result.points[-1].averaging_seconds
        traffic = result.bytes_put * batch_size / result.samples
        return Measurement(
            label=str(method) if label is None else label,
            where=format_count(self.cores, "CPU core") if is_cpu else ", ".join(devices),
            single=batch_size / step.total,
            measured=Statistics(result.samples / seconds, result.trace.mean_staleness(), traffic / 1e6),
            predicted=predicted._replace(throughput=min(predicted.throughput, limit)),
            is_limited=predicted.throughput > 1.02 * limit,  # Smaller differences come from the simulated jitter.
            result=result,
        )

    def report(self, runs: Sequence[Measurement], *quantities: str) -> PredictionChart:
        """Return a chart of the measured and predicted "throughput" (the default), "staleness" or "traffic"."""
        return PredictionChart(runs, quantities or ("throughput",))


def predict(
    task: Task, method: Method, batch_size: int, step: StepTime, batches: int = STEADY_BATCHES, **options: Any
) -> Statistics:
    """Simulate about ``batches`` batches, given the time that one worker needs for ``batch_size`` samples."""
    # The update and loading the batch are charged to the passes, because a simulated straggler slows only those.
    forward, backward = (step.total * part / (step.forward + step.backward) for part in step[:2])
    steps = max(4, batches // (2 * method.threads))
    prediction = simulation.predict(task, method, forward, backward, steps, 0.05, batch_size, **options)
    throughput = method.workers * batch_size / prediction.step_time
    return Statistics(throughput, prediction.staleness, prediction.bytes_sent / 1e6)


def create_workload(name: str, is_large: bool) -> Workload:
    """Create the "vision" or "language" workload for a GPU if ``is_large``, and otherwise for a CPU."""
    if name == "vision":
        if is_large:
            return Workload(tasks.fashion_mnist("resnet18"), batch_size=256, seconds=8.0)
        return Workload(tasks.fashion_mnist("cnn"), batch_size=64, seconds=4.0)

    task = tasks.python_source("gpt")
    if not is_large:
        return Workload(task, batch_size=8, seconds=4.0)
    model = partial(models.gpt, vocabulary=CHARACTERS, context=WINDOW, layers=6, width=384, heads=6)
    return Workload(replace(task, model=model, name="Python source, 6-block GPT"), batch_size=128, seconds=8.0)


def _count_cells() -> int:
    """Return a number that changes with every notebook cell that runs. It is 0 outside IPython."""
    ipython = sys.modules.get("IPython")
    return getattr(ipython and ipython.get_ipython(), "execution_count", 0)


def _train(task: Task, method: Method, test_samples: int = 16, **options: Any) -> Result:
    """Train without a progress bar, and by default with hardly any evaluation, because only speed is reported."""
    defaults: dict[str, Any] = {"evaluate_every": 10**12, "score_worker0": False, "progress": False}
    if not options.keys() & {"rule", "optimizer"}:
        defaults["lr"] = LEARNING_RATE
    task = replace(task, test=task.test.batch(torch.arange(len(task.test))[:test_samples]))
    options = defaults | options
    result = train(task, method, **options)
    if result.samples == 0:  # On a busy machine, the time can run out before the first batch starts.
        options |= {"seconds": None, "samples": 2 * method.threads * options["batch_size"]}
        result = train(task, method, **options)
    return result


def _time_passes(task: Task, batch_size: int, device: torch.device, repeats: int) -> list[float]:
    """Return the median seconds of the forward pass and the backward pass, with one intra-op thread."""
    batch = task.train.batch_on(torch.arange(batch_size), device)

    times = []
    with preserve_torch_state():
        torch.set_num_threads(1)
        model = task.model().to(device)
        for _ in range(1 + repeats):
            model.zero_grad()
            start = _read_clock(device)
            loss = task.loss(model, batch)
            middle = _read_clock(device)
            loss.backward()
            times.append((middle - start, _read_clock(device) - middle))

    return list(map(median, zip(*times[1:])))  # The first step loads kernels and allocates memory.


def _time_replays(task: Task, batch_size: int, device: torch.device, repeats: int) -> list[float]:
    """Return the median seconds of the forward pass and the backward pass, each replayed from one CUDA graph."""
    times = []
    with (
        RNG_LOCK,
        preserve_torch_state(),
        use_stream(Streams().new(device)),
        torch.autograd.set_multithreading_enabled(False),
    ):
        replica = Replica(task.model().to(device), device=device)
        passes = CapturedPasses(replica, task.loss, "live", cut_forward=False, cut_backward=False)
        try:
            passes.capture(task.train.batch_on(torch.arange(batch_size), device))
            for _ in range(1 + repeats):
                start = _read_clock(device)
                list(passes.forward_graphs.replay())
                middle = _read_clock(device)
                list(passes.backward_graphs.replay())
                times.append((middle - start, _read_clock(device) - middle))
        finally:
            passes.release()

    return list(map(median, zip(*times[1:])))  # The first replay uploads the graphs.


def _read_clock(device: torch.device) -> float:
    """Return the time at which a device has finished its work."""
    synchronize([device])
    return time.perf_counter()
