"""The benchmark registry and report, and the benchmarks that need no worker processes.

Most benchmarks report the ratio of two workloads, timed alternately on the same machine after one warm-up run each.
Single-threaded workloads use CPU time, which excludes other processes. Multi-threaded workloads use wall-clock time.

Every benchmark takes ``pairs``, the number of paired timings.
"""

import json
import math
import subprocess
import sys
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from itertools import product

import torch

from ...display.json_output import machine_info, replace_non_finite
from ...errors import choose, positive_int
from ...methods import SGD, LayUp, Method
from ...runtime.scheduling.budget import Batch
from ...runtime.scheduling.clocks import RealClock, VirtualClock
from ...runtime.scheduling.threads import Clock
from ...task import Task
from .accuracy import measure_time_to_accuracy
from .call_cost import METHODS as CALL_METHODS
from .call_cost import measure_call, measure_in_processes
from .host_cost import measure_host_cost
from .loading import RUNS as LOADING_RUNS
from .loading import measure_loading
from .memory import measure_gradient_memory
from .multinode import measure_multinode
from .operations import METHODS as GPU_METHODS
from .operations import measure_operations
from .plain_loop import WORKLOADS, measure_one_worker, measure_two_workers
from .processes import measure_hogwild, measure_send, measure_throughput
from .timing import (
    BATCH_SIZES,
    LR,
    BenchmarkResult,
    Timed,
    Unavailable,
    make_run,
    make_task,
    ratios,
    run_in_thread,
    take_plain_step,
    time_run,
    time_steps,
)

MODELS = tuple(BATCH_SIZES)
SLOWDOWNS = (4.0, 10.0)
BATCHES = {"mlp": 40, "cnn": 25, "gpt": 4}  # Per timing of a training loop.
RATE_BATCHES = 400  # Per timing of the virtual clock.
MANY_WORKERS = 1024
STEP_BOUNDS = {"mlp": 1.00, "cnn": 1.02, "gpt": 1.02}
GOSSIP_BOUNDS = {"mlp": 0.90, "cnn": 0.95, "gpt": 0.95}
CALLS = list(product(("memory", "cpu"), CALL_METHODS))


def make_layerwise_loop(task: Task, batches: list[Batch], clock: Clock, trace: bool) -> Timed:
    """Create a workload that trains on ``batches`` like ``minilayup.SGD(update="layer")``."""
    run = make_run(task, SGD("layer"), samples=len(batches), rows=1, clock=clock, trace=trace)
    view = run.view(run.replica(), run.write, "layer")

    def step(batch: Batch) -> None:
        loss = view.forward(batch)
        view.backward(loss)

    return partial(time_steps, step, batches)


def make_torch_loop(task: Task, batches: list[Batch]) -> Timed:
    """Create a workload that trains on ``batches`` in a standard loop with ``torch.optim.SGD``."""
    model = task.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=LR)
    return partial(time_steps, partial(take_plain_step, task, model, optimizer), [batch.data for batch in batches])


def make_batches(task: Task, rows: int, count: int) -> list[Batch]:
    """Return the first ``count`` training batches of ``rows`` samples each, wrapping around at the end."""
    indices = torch.arange(count * rows) % len(task.train)
    return [Batch(k, k * rows, task.train.batch(chunk), lr=LR) for k, chunk in enumerate(indices.split(rows))]


def measure_step(model: str, pairs: int) -> BenchmarkResult:
    """Measure the CPU time of a layer-wise training step relative to a standard PyTorch step."""
    task = make_task(model)
    batches = make_batches(task, BATCH_SIZES[model], BATCHES[model])

    def measure(clock: Clock) -> list[float]:
        return ratios(make_layerwise_loop(task, batches, clock, trace=False), make_torch_loop(task, batches), pairs)

    description = "CPU time: layer-wise step / step with torch.optim.SGD"
    return BenchmarkResult.of(description, run_in_thread(measure), STEP_BOUNDS[model])


def measure_gossip(model: str, pairs: int) -> BenchmarkResult:
    """Measure the throughput of two LayUp threads relative to two threads that never communicate."""
    task = make_task(model)
    batch_size = BATCH_SIZES[model]
    batches = 8 * BATCHES[model]

    def time_method(method: Method) -> float:
        return time_run(make_run(task, method, batches * batch_size, batch_size, RealClock()), method)

    values = ratios(partial(time_method, LayUp(2, probability=0.0)), partial(time_method, LayUp(2)), pairs)
    description = "samples/s, 2 threads: LayUp / LayUp without gossip"
    return BenchmarkResult.of(description, values, GOSSIP_BOUNDS[model], ">=")


def measure_tracing(pairs: int) -> BenchmarkResult:
    """Measure the CPU time of a training step with tracing relative to one without."""
    task = make_task("mlp")
    batches = make_batches(task, BATCH_SIZES["mlp"], BATCHES["mlp"])
    make_loop = partial(make_layerwise_loop, task, batches)
    values = run_in_thread(lambda clock: ratios(make_loop(clock, trace=True), make_loop(clock, trace=False), pairs))
    return BenchmarkResult.of("CPU time of a layer-wise MLP step: tracing on / off", values, 1.03)


def time_layer_event(workers: int, batches: int) -> float:
    """Return the wall-clock seconds that one layer's forward or backward pass takes on the virtual clock.

    The time includes the computation itself. The model is an MLP with 4 layers of width 64.
    """
    method = LayUp(workers)
    run = make_run(make_task("mlp", width=64), method, samples=batches * 32, rows=32, clock=VirtualClock())
    seconds = time_run(run, method)
    return seconds / (run.updates * 2 * len(run.trace.layers))


def measure_virtual_rate(pairs: int) -> BenchmarkResult:
    """Measure how many single-layer passes per second the virtual clock simulates on this machine."""
    time_layer_event(4, RATE_BATCHES)  # Warm-up.
    values = [1 / time_layer_event(4, RATE_BATCHES) for _ in range(pairs)]
    description = "layer events/s, 4 virtual workers (absolute, machine-dependent)"
    return BenchmarkResult.of(description, values, 1e4, ">=")


def measure_virtual_scaling(pairs: int) -> BenchmarkResult:
    """Measure the time to simulate one layer's pass on the virtual clock with 1,024 workers relative to 4."""
    many = partial(time_layer_event, MANY_WORKERS, 2 * MANY_WORKERS)
    few = partial(time_layer_event, 4, 2 * MANY_WORKERS)
    values = ratios(many, few, min(pairs, 3))  # Each pair takes many seconds.
    return BenchmarkResult.of(f"time per layer event: {MANY_WORKERS} virtual workers / 4", values, 3.0)


def measure_import(pairs: int) -> BenchmarkResult:
    """Measure the CPU time of ``import minilayup`` relative to ``import torch``, each in a new process."""

    def time_import(module: str) -> float:
        code = f"import time; start = time.process_time(); import {module}; print(time.process_time() - start)"
        return float(subprocess.check_output([sys.executable, "-c", code], stderr=subprocess.PIPE))

    values = ratios(partial(time_import, "minilayup"), partial(time_import, "torch"), pairs)
    return BenchmarkResult.of("CPU time: import minilayup / import torch", values, 1.10)


BENCHMARKS: dict[str, Callable[[int], BenchmarkResult]] = {
    **{f"step-{model}": partial(measure_step, model) for model in MODELS},
    **{f"layup-{model}": partial(measure_gossip, model) for model in MODELS},
    **{f"processes-{model}": partial(measure_throughput, model, "alone") for model in MODELS},
    **{f"ddp-{model}": partial(measure_throughput, model, "ddp") for model in MODELS},
    **{f"slow-{slow:g}": partial(measure_throughput, "cnn", "itself", slow=slow) for slow in SLOWDOWNS},
    **{f"ddp-slow-{slow:g}": partial(measure_throughput, "cnn", "ddp", slow=slow) for slow in SLOWDOWNS},
    **{f"accuracy-slow-{slow:g}": partial(measure_time_to_accuracy, slow=slow) for slow in SLOWDOWNS},
    **{f"cost-{quantity}-{method}": partial(measure_call, method, quantity, "100 MB") for quantity, method in CALLS},
    **{f"cost-one-{model}": partial(measure_one_worker, model) for model in WORKLOADS},
    **{f"cost-two-{model}": partial(measure_two_workers, model) for model in WORKLOADS},
    **{f"cost-ops-{method}": partial(measure_operations, method) for method in GPU_METHODS},
    **{
        f"host-cost-{library}-{workers}": partial(measure_host_cost, library, workers)
        for library in ("train", "core")
        for workers in (1, 2)
    },
    **{f"loading-{name}": partial(measure_loading, name) for name in LOADING_RUNS},
    **{f"1gb-{quantity}-{method}": partial(measure_call, method, quantity, "1 GB") for quantity, method in CALLS},
    "accuracy": measure_time_to_accuracy,
    "gradient-memory": measure_gradient_memory,
    "hogwild-recipe": measure_hogwild,
    "put": measure_send,
    "hosts": measure_multinode,
    "trace": measure_tracing,
    "virtual-rate": measure_virtual_rate,
    "virtual-scale": measure_virtual_scaling,
    "import": measure_import,
}


def run_all(pairs: int, only: str) -> dict[str, BenchmarkResult]:
    """Run the benchmarks and return their results by name.

    Args:
        pairs: Number of paired timings per benchmark. Slow benchmarks use fewer.
        only: Run only the benchmarks whose name contains this text. Those with a 1 GB model need about 8 GB of
            memory, and run only if the text starts with "1gb".

    Raises:
        ArgumentError: If ``pairs`` is not a positive integer or no name contains ``only``.
    """
    positive_int("pairs", pairs)
    names = [name for name in BENCHMARKS if only in name and name.startswith("1gb") == only.startswith("1gb")]
    if not names:
        choose("only", only, BENCHMARKS)  # Raises an error that suggests valid names.

    measure_in_processes.cache_clear()
    results = {}
    for name in names:
        try:
            results[name] = BENCHMARKS[name](pairs)
        except Unavailable as error:
            results[name] = BenchmarkResult(f"not measured: {error}", math.nan, math.nan, math.nan, ">=")
    return results


def main_table(results: dict[str, BenchmarkResult]) -> str:
    """Format benchmark results as a text table."""
    width = max(16, *map(len, results))
    lines = [f"{'benchmark':<{width}} {'median':>9} {'IQR':>9} {'bound':>11}  met  description"]
    for name, result in results.items():
        if result.met is None:
            lines.append(f"{name:<{width}} {result.what}")
            continue

        spec = ",.0f" if result.bound >= 1000 else ".3f"
        bound = f"{result.direction} {result.bound:{spec}}"
        met = "yes" if result.met else "NO"
        if math.isinf(result.bound):
            spec, bound, met = ".3f", "none", ""
        numbers = f"{result.median:>9{spec}} {result.spread:>9{spec}} {bound:>11}"
        lines.append(f"{name:<{width}} {numbers}  {met:<3}  {result.what}")

    lines.append("Median and interquartile range (IQR) over pairs of workloads timed alternately.")
    return "\n".join(lines)


def as_json(results: dict[str, BenchmarkResult]) -> str:
    """Serialize benchmark results and a description of this machine as JSON."""
    rows = [{"name": name, **asdict(result), "met": result.met} for name, result in results.items()]
    return json.dumps({"figures": replace_non_finite(rows), "machine": machine_info()}, indent=1)
