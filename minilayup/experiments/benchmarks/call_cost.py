"""Benchmarks of the peak memory and CPU time of a whole `minilayup.train` call, including checks and evaluations.

Peak memory never falls during the life of a process, so each measurement runs in a new one.
"""

import json
import statistics
import subprocess
import sys
import time
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

import torch

from ... import rules
from ...methods import SGD, LayUp
from ...models import mlp
from ...tasks import Task
from ...trainer.train import train
from ...weights.memory import count_bytes
from .timing import LR, BenchmarkResult, Unavailable, alternate, divide, make_image_task, take_plain_step

METHODS = {"sgd": SGD(), "layup": LayUp(2)}
BOUNDS = {"memory": {"sgd": 4.0, "layup": 7.0}, "cpu": {"sgd": 1.15, "layup": 1.6}}
BATCH_SIZE = 16
EVALUATIONS = 10  # The default of `train`.
MAX_PAIRS = 3
STATUS = Path("/proc/self/status")


class Size(NamedTuple):
    """The width of an MLP with 11 hidden layers, and its number of training steps."""

    width: int
    steps: int


SIZES = {"100 MB": Size(1536, steps=40), "1 GB": Size(4960, steps=10)}


def read_peak_memory() -> int:
    """Return this process's peak resident bytes. ``ru_maxrss`` would start at the peak of the parent process."""
    fields = dict(line.split(":", 1) for line in STATUS.read_text(encoding="utf-8").splitlines())
    return int(fields["VmHWM"].removesuffix("kB")) * 1024


def train_plain(task: Task, steps: int) -> None:
    """Train and evaluate in a standard PyTorch loop."""
    model = task.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=LR, momentum=0.9, fused=True)
    batches = zip(*(tensor.split(BATCH_SIZE) for tensor in task.train.source))
    for step, batch in enumerate(batches, start=1):
        take_plain_step(task, model, optimizer, batch)
        if step % (steps // EVALUATIONS) == 0:
            with torch.no_grad():
                task.loss(model, task.test.source)


def measure_here(method: str, width: int, steps: int) -> dict[str, float]:
    """Train with a method or the "plain" loop. Return the CPU seconds and the added peak memory in model copies."""
    torch.set_num_threads(1)
    make_model = partial(mlp, width, hidden=11)
    task = make_image_task(make_model, samples=steps * BATCH_SIZE, test_samples=64)
    with torch.device("meta"):
        model_bytes = count_bytes(make_model().parameters())
    torch.optim.SGD([torch.zeros(1)])  # The first optimizer triggers slow imports.

    memory_before = read_peak_memory()
    start = time.process_time()
    if method == "plain":
        train_plain(task, steps)
    else:
        rule = rules.SGD(lr=LR, momentum=0.9, fused=True)
        train(task, METHODS[method], samples=steps * BATCH_SIZE, batch_size=BATCH_SIZE, rule=rule, progress=False)
    return {"cpu": time.process_time() - start, "memory": (read_peak_memory() - memory_before) / model_bytes}


@cache  # The memory and CPU benchmarks report the same runs.
def measure_in_processes(method: str, size: Size, pairs: int) -> list[list[dict[str, float]]]:
    """Call `measure_here` in new processes, and return the results of the plain loop and those of a method."""

    def measure(name: str) -> Any:
        return json.loads(subprocess.check_output([sys.executable, "-m", __name__, json.dumps([name, *size])]))

    return alternate([partial(measure, "plain"), partial(measure, method)], pairs)


def measure_call(method: str, quantity: str, size: str, pairs: int) -> BenchmarkResult:
    """Measure the peak "memory" of a `train` call in model copies, or its "cpu" time relative to a plain loop."""
    if not STATUS.exists():
        raise Unavailable(f"it reads {STATUS}, which only Linux has")

    runs = measure_in_processes(method, SIZES[size], min(pairs, MAX_PAIRS))
    plain, values = ([cost[quantity] for cost in costs] for costs in runs)
    workload = f"{size} MLP, {SIZES[size].steps} steps, {EVALUATIONS} evaluations: {METHODS[method]}"
    if quantity == "memory":
        description = f"peak memory in model copies, {workload} (plain loop: {statistics.median(plain):.1f})"
    else:
        values = divide(values, plain)
        description = f"CPU time of the whole call, {workload} / plain loop"
    return BenchmarkResult.of(description, values, BOUNDS[quantity][method])


if __name__ == "__main__":
    json.dump(measure_here(*json.loads(sys.argv[1])), sys.stdout)
