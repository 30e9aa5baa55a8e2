"""Benchmarks of throughput when loading takes longer than training, as with image files on a GPU.

Reading a sample and computing a step are both sleeps, which stand in for a disk and a GPU. Two cores therefore suffice.
"""

import time
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

from ...errors import ignore_warnings
from ...host.spawning import get_context, hide_main_module
from ...methods import DDP, SGD, LayUp, Method
from ...models import mlp
from ...tasks import Task, classification_loss
from ...trainer.train import train
from .timing import LR, BenchmarkResult, Timed, alternate, divide, take_plain_step

READ_SECONDS = 0.002
STEP_SECONDS = 0.03
BATCH_SIZE = 32
STEPS = 150
NUM_WORKERS = 8
MAX_PAIRS = 3
BOUND = 0.9
RUNS: dict[str, tuple[Method, str]] = {
    "one": (SGD(), "threads"),
    "layup-threads": (LayUp(2), "threads"),
    "layup-processes": (LayUp(2), "processes"),
    "ddp": (DDP(2), "processes"),
}


class SlowDataset(Dataset[tuple[Tensor, Tensor]]):
    """Random samples that each take `READ_SECONDS` to read."""

    def __init__(self) -> None:
        inputs = torch.randn(STEPS * BATCH_SIZE, 16, generator=torch.Generator().manual_seed(0))
        self.tensors = inputs, inputs[:, :4].argmax(dim=1)

    def __len__(self) -> int:
        return len(self.tensors[0])

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        time.sleep(READ_SECONDS)
        return self.tensors[0][index], self.tensors[1][index]


def compute_slow_loss(model: nn.Module, batch: Any) -> Tensor:
    """Compute a classification loss, which takes `STEP_SECONDS` during training."""
    if model.training:
        time.sleep(STEP_SECONDS)
    return classification_loss(model, batch)


def make_loader(**options: Any) -> DataLoader[Any]:
    """Create a loader with `NUM_WORKERS` workers."""
    return DataLoader(SlowDataset(), BATCH_SIZE, shuffle=True, num_workers=NUM_WORKERS, **options)


def make_slow_task(data: Any) -> Task:
    """Create a task with this training data, whose evaluations are too short to let the loader catch up."""
    model = partial(mlp, width=32, hidden=1, inputs=16, classes=4)
    return Task(model, data, [tensor[:64] for tensor in SlowDataset().tensors], compute_slow_loss)


def time_training(data: Any, method: Method, engine: str) -> float:
    """Return the training time of one epoch."""
    task = make_slow_task(data)
    return train(task, method, epochs=1, batch_size=BATCH_SIZE, lr=LR, engine=engine, progress=False).seconds


def time_plain_loop() -> float:
    """Return the time of one epoch in a plain loop. As in `train`, it starts when the first batch has arrived."""
    task = make_slow_task(SlowDataset().tensors)
    model = task.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=LR)
    with hide_main_module(True):
        batches = iter(make_loader(multiprocessing_context=get_context("forkserver")))
    batch = next(batches)
    start = end = time.perf_counter()
    while batch is not None:
        take_plain_step(task, model, optimizer, batch)
        end = time.perf_counter()
        batch = next(batches, None)
    return end - start


@ignore_warnings("This DataLoader will create")  # Workers that sleep need no core.
def measure_loading(name: str, pairs: int) -> BenchmarkResult:
    """Measure "one" worker's throughput relative to a plain loop's, or that of other `RUNS` relative to tensors."""
    method, engine = RUNS[name]
    if name == "one":
        reference: Timed = time_plain_loop
        description = "one worker / plain loop"
    else:
        reference = partial(time_training, SlowDataset().tensors, method, engine)
        description = f"{method.name} on 2 {engine}, loader / tensors"
    workloads: list[Timed] = [reference, partial(time_training, make_loader(), method, engine)]
    values = divide(*alternate(workloads, min(pairs, MAX_PAIRS)))
    return BenchmarkResult.of(f"samples/s with a slow dataset: {description}", values, BOUND, ">=")
