"""Benchmarks of the throughput of `minilayup.train` against a plain PyTorch loop. Both use fused optimizers."""

import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from importlib.util import find_spec
from typing import Any

import torch
from torch import nn

from ... import models, rules
from ...host.process_state import preserve_torch_state
from ...methods import DDP, SGD, LayUp, Method
from ...runtime.gpu.streams import synchronize
from ...tasks import Task, python_source
from ...trainer.results.result import Result
from ...trainer.train import train
from .timing import BenchmarkResult, alternate, divide, make_image_task, take_plain_step

MAX_PAIRS = 5  # Each timing takes seconds.


@dataclass(frozen=True)
class TimedWorkload:
    """A model with its optimizer ("AdamW" or "momentum"), batch size and number of steps per timing."""

    model: Callable[[], nn.Module]
    optimizer: str
    batch_size: int
    steps: int

    def make_task(self) -> Task:
        """Create the task, with a test set so small that evaluation is negligible."""
        if self.model is models.gpt:
            text = python_source()
            return Task(text.model, text.train.batch(torch.arange(512)), text.train.batch(torch.arange(16)), text.loss)
        return make_image_task(self.model, samples=2048, test_samples=32)


WORKLOADS = {
    "mlp": TimedWorkload(models.mlp, "AdamW", batch_size=64, steps=300),
    "cnn": TimedWorkload(models.cnn, "momentum", batch_size=64, steps=150),
    "resnet18": TimedWorkload(models.resnet18, "momentum", batch_size=8, steps=12),
    "gpt": TimedWorkload(models.gpt, "AdamW", batch_size=8, steps=16),
}

# For each optimizer: PyTorch's class, the equivalent rule, and the arguments of both.
OPTIMIZERS = {
    "AdamW": (torch.optim.AdamW, rules.AdamW, {"lr": 1e-3, "fused": True}),
    "momentum": (torch.optim.SGD, rules.SGD, {"lr": 0.01, "momentum": 0.9, "weight_decay": 5e-4, "fused": True}),
}


@preserve_torch_state()
def time_plain_loop(task: Task, workload: TimedWorkload, *, threads: int, device: str = "cpu") -> float:
    """Return the wall-clock seconds of a standard training loop with ``threads`` intra-op threads."""
    torch.set_num_threads(threads)
    model = task.model().to(device)
    data = [tensor.to(device) for tensor in task.train.source]
    optimizer_class, _, arguments = OPTIMIZERS[workload.optimizer]
    optimizer = optimizer_class(model.parameters(), **arguments)

    synchronize([torch.device(device)])
    start = time.perf_counter()
    for _ in range(workload.steps):
        indices = torch.randint(len(task.train), (workload.batch_size,), device=device)
        take_plain_step(task, model, optimizer, tuple(tensor[indices] for tensor in data))
    synchronize([torch.device(device)])
    return time.perf_counter() - start


def train_workload(task: Task, workload: TimedWorkload, method: Method, evaluations: int = 1, **options: Any) -> Result:
    """Train a workload. ``options`` are passed to `train`, whose defaults include tracing."""
    _, rule_class, arguments = OPTIMIZERS[workload.optimizer]
    samples = workload.steps * workload.batch_size
    return train(
        task,
        method,
        samples=samples,
        batch_size=workload.batch_size,
        rule=rule_class(**arguments),
        evaluate_every=samples // evaluations,
        progress=False,
        **options,
    )


def time_training(task: Task, workload: TimedWorkload, *, method: Method, engine: str) -> float:
    """Return `Result.seconds` of a run on the CPU."""
    return train_workload(task, workload, method=method, engine=engine).seconds


def measure_speedups(
    workload: TimedWorkload, runs: dict[str, tuple[Method, str]], *, threads: int, pairs: int
) -> dict[str, list[float]]:
    """Time a plain loop and each ``(method, engine)`` in turns, and return their throughputs relative to the loop."""
    task = workload.make_task()
    timers = [partial(time_plain_loop, task, threads=threads)]
    timers += [partial(time_training, task, method=method, engine=engine) for method, engine in runs.values()]

    for timer in timers:  # Warm-up.
        timer(replace(workload, steps=2))

    plain, *others = alternate([partial(timer, workload) for timer in timers], min(pairs, MAX_PAIRS))
    return {name: divide(plain, seconds) for name, seconds in zip(runs, others)}


def measure_one_worker(model: str, pairs: int) -> BenchmarkResult:
    """Measure the throughput of ``SGD()`` relative to a plain loop, with one thread each."""
    workload = WORKLOADS[model]
    speedups = measure_speedups(workload, {"SGD": (SGD(), "threads")}, threads=1, pairs=pairs)
    description = f"samples/s, fused {workload.optimizer}, 1 thread: SGD() / plain loop"
    return BenchmarkResult.of(description, speedups["SGD"], 0.95, ">=")


def measure_two_workers(model: str, pairs: int) -> BenchmarkResult:
    """Measure the throughput of ``LayUp(2)`` on its faster engine relative to a plain loop with two threads."""
    workload = WORKLOADS[model]
    runs: dict[str, tuple[Method, str]] = {"threads": (LayUp(2), "threads")}
    if find_spec("fcntl"):  # Windows has no process engine.
        runs |= {"processes": (LayUp(2), "processes"), "DDP": (DDP(2), "processes")}
    speedups = measure_speedups(workload, runs, threads=2, pairs=pairs)

    best = max((values for name, values in speedups.items() if name != "DDP"), key=statistics.median)
    details = ", ".join(f"{name} {statistics.median(values):.2f}" for name, values in speedups.items())
    description = (
        f"samples/s, fused {workload.optimizer}: LayUp(2) on its faster engine / plain loop with 2 threads ({details})"
    )
    return BenchmarkResult.of(description, best, 1.10, ">=")
