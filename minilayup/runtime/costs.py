"""The per-layer cost of one batch, in FLOPs, wall-clock seconds or virtual seconds."""

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import nn
lazy from torch.utils.flop_counter import FlopCounterMode  # It imports Triton.

from ..errors import ArgumentError, choose
from ..task import Task
from ..weights.copying import copy_model
from ..weights.replica import trainable

# The sizes of DDP's first bucket and of its other buckets. "torch" has DistributedDataParallel's defaults.
BUCKET_BYTES = {"layer": (0, 0), "torch": (2**20, 25 * 2**20)}

Cost = str | Sequence[float] | Sequence[Sequence[float]]


@dataclass(frozen=True)
class HostCosts:
    """The settings of the virtual engine that concern communication.

    Attributes:
        send: Virtual seconds of compute per byte that a thread sends to one receiver.
        all_reduce: Virtual seconds of compute per byte that a thread all-reduces.
        bucket_bytes: Sizes of DDP's first bucket and of its other buckets.
    """

    send: float
    all_reduce: float
    bucket_bytes: tuple[int, int]


def resolve_cost(cost: Cost) -> Cost:
    """Check the ``cost`` of a virtual engine, and return a profile as one (forward, backward) pair per layer."""
    if isinstance(cost, str):
        return choose("cost", cost, ("equal", "flops", "measured"), "a list with each layer's time")
    try:
        times = np.broadcast_to(np.array(cost, dtype=float).reshape(len(cost), -1), (len(cost), 2))
        if np.isfinite(times).all() and times.min() >= 0 and times.sum(axis=0).all():
            return tuple(map(tuple, times.tolist()))
        problem = "a time is negative or not finite, or a pass takes no time"
    except (TypeError, ValueError) as error:
        problem = str(error)
    raise ArgumentError(f"Invalid layer times: {problem}. Pass a number or a (forward, backward) pair per layer.")


def layer_costs(
    cost: Cost, task: Task, model: nn.Module, data: Any, layers: str | list[str], forward: float, backward: float
) -> dict[str, list[float]]:
    """Divide the virtual duration of the forward and backward passes among a model's layers.

    Args:
        cost: "equal" gives every layer the same time. "flops" divides by forward FLOPs, plus one so that no layer is
            free. "measured" divides by times measured on this machine, so results differ between machines.
            A result of `resolve_cost` divides by its times.
        task: The task that provides the loss function.
        model: The model to profile. It is not modified.
        data: One batch.
        layers: How to group parameters into layers, as in `minilayup.train`.
        forward: Virtual seconds per forward pass.
        backward: Virtual seconds per backward pass.

    Returns:
        Virtual seconds per layer, under the keys "forward" and "backward".
    """
    if cost == "equal":
        ones = [1.0 for _ in trainable(model, layers)]
        shares = {"forward": ones, "backward": ones}
    elif cost == "flops":
        flops = [1.0 + count for count in count_flops(task, model, data, layers).layers]
        shares = {"forward": flops, "backward": flops}
    elif isinstance(cost, str):
        shares = measure(task, model, data, layers)
    else:
        if len(cost) != (count := len(list(trainable(model, layers)))):
            raise ArgumentError(f"cost= has {len(cost)} entries, but the model has {count} layers. Pass one per layer.")
        shares = dict(zip(("forward", "backward"), np.transpose(cost).tolist()))
    return {"forward": _divide(forward, shares["forward"]), "backward": _divide(backward, shares["backward"])}


def _divide(total: float, shares: list[float]) -> list[float]:
    return [total * share / sum(shares) for share in shares]


@dataclass(frozen=True)
class Flops:
    """Floating-point operation counts for one batch.

    Attributes:
        forward: FLOPs of the forward pass.
        backward: FLOPs of the backward pass.
        layers: Forward FLOPs of each layer.
        convolutions: Forward FLOPs of all convolutions.
    """

    forward: int
    backward: int
    layers: tuple[int, ...]
    convolutions: int = 0

    @property
    def beta(self) -> float:
        """The ratio of backward to forward FLOPs. Unlike a ratio of times, it is the same on every machine."""
        return self.backward / max(1, self.forward)


def count_flops(task: Task, model: nn.Module, data: Any, layers: str | list[str] = "module") -> Flops:
    """Count the FLOPs of training on the batch ``data``, using a copy of the model."""
    model = copy_model(model)
    with torch.random.fork_rng(devices=[]), FlopCounterMode(display=False) as forward:
        loss = task.loss(model, data)
    with FlopCounterMode(display=False) as backward:
        loss.backward()

    # The counter prefixes module names with the model's class name.
    counts = forward.get_flop_counts()
    root = type(model).__name__
    names = {module: f"{root}.{name}" if name else root for name, module in model.named_modules()}
    layer_counts = [counts.get(names[module], {}) for _, module, _ in trainable(model, layers)]
    return Flops(
        forward=forward.get_total_flops(),
        backward=backward.get_total_flops(),
        layers=tuple(sum(by_operator.values()) for by_operator in layer_counts),
        convolutions=sum(count for operator, count in counts["Global"].items() if "conv" in str(operator)),
    )


def measure(
    task: Task, model: nn.Module, data: Any, layers: str | list[str] = "module", repeats: int = 10
) -> dict[str, list[float]]:
    """Measure the wall-clock time that each layer takes in the forward and backward passes.

    A layer's forward time ends when the next layer starts. Its backward time ends when its gradients are complete.

    Args:
        task: The task that provides the loss function.
        model: The model to profile. It is not modified.
        data: One batch.
        layers: How to group parameters into layers, as in `minilayup.train`.
        repeats: Number of measurements. The fastest one counts.

    Returns:
        Seconds per layer, under the keys "forward" and "backward". Unused layers take 0 seconds.
    """
    model = copy_model(model)
    model_layers = list(trainable(model, layers))
    timestamps: list[tuple[int, float]] = []

    def record_time(index: int, *hook_args: object) -> None:
        timestamps.append((index, time.perf_counter()))

    for index, (_, module, parameters) in enumerate(model_layers):
        hook = partial(record_time, index)
        module.register_forward_pre_hook(hook)
        for parameter in parameters:
            parameter.register_post_accumulate_grad_hook(hook)

    forward: dict[int, float] = {}
    backward: dict[int, float] = {}
    with torch.random.fork_rng(devices=[]):
        for _ in range(repeats):
            timestamps.clear()
            loss = task.loss(model, data)
            forward_end = time.perf_counter()
            stops = [timestamp for _, timestamp in timestamps[1:]] + [forward_end]
            for (index, start), stop in zip(timestamps, stops):
                forward[index] = min(forward.get(index, math.inf), stop - start)

            timestamps.clear()
            loss.backward()
            start = forward_end
            for index, stop in dict(timestamps).items():  # keeps the time of each layer's last gradient
                backward[index] = min(backward.get(index, math.inf), stop - start)
                start = stop
            model.zero_grad()

    return {
        "forward": [forward.get(index, 0.0) for index in range(len(model_layers))],
        "backward": [backward.get(index, 0.0) for index in range(len(model_layers))],
    }
