"""The benchmark of GPU operations per training step. Each operation costs at least one kernel launch on the host.

Operations are counted in PyTorch's dispatcher, so a fused or foreach operation counts once. Views and allocations
launch nothing and are not counted.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves

from ... import models, rules
from ...methods import SGD, LayUp, Method, SyncSGD
from ...runtime.gpu.simulated import is_simulated
from ...runtime.scheduling.threads import Clock
from ...tasks import Task
from ...trainer.config.devices import gpus
from .timing import BenchmarkResult, Unavailable, make_image_task, take_plain_step, train_steps

METHODS = {"sgd": SGD(), "sync": SyncSGD(2), "layup": LayUp(2, probability=1.0)}
BOUNDS = {"sgd": 260, "sync": 260, "layup": 420}
BATCH_SIZE = 4
LR = 1e-5


class OperationLog(TorchDispatchMode):
    """A context manager that appends the names of the calling thread's GPU operations to ``names``."""

    def __init__(self, names: list[str]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.names = names

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        output = func(*args, **(kwargs or {}))
        is_on_gpu = any(isinstance(leaf, Tensor) and not leaf.is_cpu for leaf in tree_leaves((args, output)))
        if is_on_gpu and not func.is_view and "empty" not in func.__name__:
            self.names.append(func.__name__)
        return output


@contextmanager
def log_operations(names: list[str]) -> Iterator[None]:
    """Log the calling thread's GPU operations, and run backward passes on that thread."""
    with OperationLog(names), torch.autograd.set_multithreading_enabled(False):
        yield


def count_plain_loop(task: Task, device: str, steps: int, **options: Any) -> int:
    """Count the GPU operations of a standard loop. ``options`` are passed to `torch.optim.AdamW`."""
    model = task.model().to(device)
    data = [tensor.to(device) for tensor in task.train.source]
    optimizer = torch.optim.AdamW(model.parameters(), lr=LR, **options)
    names: list[str] = []
    with log_operations(names):
        for _ in range(steps):
            indices = torch.arange(BATCH_SIZE).to(device, non_blocking=True)
            take_plain_step(task, model, optimizer, [tensor.index_select(0, indices) for tensor in data])
    return len(names)


def count_training(task: Task, method: Method, devices: list[str], steps: int) -> int:
    """Count the GPU operations of all training threads in a run of ``steps`` batches."""
    names: list[str] = []
    with (
        patch.object(Clock, "_run_program", log_operations(names)(Clock._run_program)),
        # A dispatch mode cannot pass a stream on to this operation, which launches nothing.
        patch.object(Tensor, "record_stream", _disable_current_modes()(Tensor.record_stream)),
    ):
        train_steps(task, method, steps, BATCH_SIZE, rule=rules.AdamW(lr=LR), devices=devices)
    return len(names)


def count_per_step(count: Callable[[int], int]) -> float:
    """Return the operations per step from two run lengths, whose difference excludes one-time work."""
    return (count(6) - count(4)) / 2


def measure_operations(method: str, pairs: int) -> BenchmarkResult:
    """Count a method's GPU operations per batch of ResNet-18 with AdamW."""
    devices = gpus()[: METHODS[method].replicas]
    if not devices:
        raise Unavailable("PyTorch finds no usable GPU")

    task = make_image_task(models.resnet18, samples=64, test_samples=2, side=8)
    for device in devices:  # Otherwise only the first run would copy the data.
        task.train.on(torch.device(device))

    ours = count_per_step(partial(count_training, task, METHODS[method], devices))
    foreach = count_per_step(partial(count_plain_loop, task, devices[0], foreach=True))
    fused = count_per_step(partial(count_plain_loop, task, devices[0], fused=True))
    hardware = ", ".join(devices) + (" (simulated)" if is_simulated(devices) else "")
    description = (
        f"GPU operations per ResNet-18 AdamW step on {hardware}: {METHODS[method]} "
        f"(plain loop: foreach {foreach:.0f}, fused {fused:.0f})"
    )
    return BenchmarkResult.of(description, [ours], BOUNDS[method])
