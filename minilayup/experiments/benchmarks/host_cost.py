"""A benchmark of the host's CPU time per step, which limits the throughput on a fast GPU.

The model has as many layers as ResNet-18 but tiny tensors, so that a step costs only Python and operator dispatch.
It runs on GPUs if there are some, because only there does a step include streams, events and pacing.
"""

import math
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ... import core, rules
from ...core.batches import to_device
from ...host.process_state import preserve_torch_state
from ...methods import LayUp
from ...runtime.gpu.simulated import is_simulated
from ...runtime.gpu.streams import get_device_name, select_device
from ...tasks import Task, classification_loss
from ...trainer.config.devices import gpus
from .timing import BenchmarkResult, ratios, train_steps

BATCH_SIZE = 2
FEW_STEPS = 8  # A run of this length is subtracted, which removes the setup and the evaluation.
STEPS = 120
LR = 1e-4
MOMENTUM = 0.9


def make_model() -> nn.Module:
    """Create a model with 41 layers."""
    blocks = [nn.Sequential(nn.Conv2d(2, 2, 1, bias=False), nn.BatchNorm2d(2), nn.ReLU()) for _ in range(20)]
    return nn.Sequential(*blocks, nn.Flatten(), nn.Linear(8, 10))


def add_hook(parameters: list[nn.Parameter], gossips: bool, peer: str = "cpu") -> None:
    """Update one layer with a fused step during the backward pass, and then average with the device ``peer``."""
    weights = [parameter.data for parameter in parameters]
    momenta = list(map(torch.zeros_like, weights))
    mine, theirs = weights[0].new_zeros(8), torch.zeros(8, device=peer)
    options: Any = {"weight_decay": 0.0, "dampening": 0.0, "nesterov": False, "maximize": False, "is_first_step": False}
    missing = len(parameters)

    def on_gradient(_: Tensor) -> None:
        nonlocal missing
        missing -= 1
        if not missing:
            missing = len(parameters)
            grads: Any = [parameter.grad for parameter in parameters]
            torch._fused_sgd_(weights, grads, momenta, lr=LR, momentum=MOMENTUM, **options)
            for parameter in parameters:
                parameter.grad = None
            if gossips:
                difference = mine.to(theirs.device) - theirs
                theirs.add_(difference, alpha=0.5)
                mine.sub_(difference.to(mine.device), alpha=0.5)

    for parameter in parameters:
        parameter.register_post_accumulate_grad_hook(on_gradient)


def train_with(library: str, workers: int, steps: int, devices: Sequence[str] = ("cpu",)) -> None:
    """Train with LayUp, through "train", the "core", or the shortest loop that does the same "by hand"."""
    batch = torch.randn(BATCH_SIZE, 2, 2, 2), torch.arange(BATCH_SIZE)

    def train_by_hand(worker: int) -> None:
        device = torch.device(devices[worker % len(devices)])
        select_device(device)
        torch.autograd.set_multithreading_enabled(False)  # For this thread, as in the library.
        model = make_model().to(device)
        moved = to_device(batch, device)
        for module in model.modules():
            if parameters := list(module.parameters(recurse=False)):
                add_hook(parameters, gossips=workers > 1, peer=devices[(worker + 1) % len(devices)])
        for _ in range(steps // workers):
            classification_loss(model, moved).backward()

    if library == "core":
        batches = [batch] * steps
        core.train(
            make_model(),
            classification_loss,
            batches,
            core.layup,
            workers=workers,
            lr=LR,
            momentum=MOMENTUM,
            devices=devices,
        )
    elif library == "train":
        data = torch.randn(512, 2, 2, 2), torch.arange(512) % 10
        task = Task(make_model, data, batch, classification_loss)
        rule = rules.SGD(LR, MOMENTUM, fused=True)
        train_steps(task, LayUp(workers, probability=1.0), steps, BATCH_SIZE, rule=rule, devices=devices)
    else:
        with ThreadPoolExecutor(workers, initializer=torch.set_num_threads, initargs=(1,)) as pool:
            list(pool.map(train_by_hand, range(workers)))


def time_steps(run: Callable[[int], None]) -> float:
    """Return the CPU seconds that `STEPS` further steps add to a run."""
    start = time.process_time()
    run(FEW_STEPS)
    middle = time.process_time()
    run(FEW_STEPS + STEPS)
    return time.process_time() - middle - (middle - start)


def measure_host_cost(library: str, workers: int, pairs: int) -> BenchmarkResult:
    """Measure the CPU time per LayUp step of "train" or the "core", relative to a hand-written hook loop."""
    devices = gpus()[:workers] or ["cpu"]
    ours = partial(time_steps, partial(train_with, library, workers, devices=devices))
    by_hand = partial(time_steps, partial(train_with, "by hand", workers, devices=devices))
    place = "the CPU, without streams" if "cpu" in devices else " and ".join(map(get_device_name, devices))
    place += " (simulated)" if is_simulated(devices) else ""
    name = {"train": "lu.train with its trace", "core": "core.train"}[library]
    description = f"CPU time per step, 41 tiny layers, {workers} LayUp worker(s) on {place}: {name} / hook loop"
    with preserve_torch_state():
        return BenchmarkResult.of(description, ratios(ours, by_hand, pairs), math.inf)
