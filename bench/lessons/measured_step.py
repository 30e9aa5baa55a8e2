"""A per-layer profile of one SGD step: the duration of each pass and the memory held by saved activations.

Times come from `minilayup.runtime.costs`. Counting activations is slow, so `minilayup.experiments.footprint`
counts them in a separate pass.
"""

import copy
import math
import time
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import nn

from minilayup import rules
from minilayup.data.sampler import Stream
from minilayup.errors import positive_int
from minilayup.experiments.flops import count_flops
from minilayup.experiments.footprint import Live, live_activations
from minilayup.runtime import costs
from minilayup.task import Task
from minilayup.weights.replica import trainable

PHASES = ("forward", "backward", "update")


def measure_step(
    task: Task,
    batch_size: int,
    model: str = "",
    layers: str | list[str] = "module",
    rounds: int = 10,
    repeats: int = 10,
) -> dict[str, Any]:
    """Profile the time and activation memory of one SGD step, with PyTorch's current number of intra-op threads.

    β denotes the ratio of backward time to forward time.

    Args:
        task: The task whose model is profiled.
        batch_size: Samples per batch.
        model: Label for the model in figures. Defaults to the task's name.
        layers: How to group parameters into layers, as in `minilayup.train`.
        rounds: Number of timing rounds. Other load on the machine only adds time, so the faster half is kept. Of those,
            the round with the median β is returned.
        repeats: Repetitions per round. Each layer's fastest time is used.

    Returns:
        A dictionary with these keys:

        - ``model``, ``batch``, ``threads``, ``layers``: The label, batch size, thread count and layer names.
        - ``forward``, ``backward``, ``update``: [start, end] of each layer in milliseconds.
        - ``beta``, ``beta_low``, ``beta_high``: Median, minimum and maximum β of the kept rounds.
        - ``counted``: The ratio of backward to forward FLOPs.
        - ``live``: Lists ``ms`` and ``bytes`` with the activation memory from each time onward.
    """
    positive_int("rounds", rounds)
    network = task.model()
    data = task.train.batch(Stream(task.train, batch_size, seed=0).rows(0))

    measured = sorted((costs.measure(task, network, data, layers, repeats) for _ in range(rounds)), key=_total_seconds)
    kept = sorted(measured[: math.ceil(rounds / 2)], key=_beta)
    median_round = kept[len(kept) // 2]
    profiles = [_mark_layers(task, network, data, layers) for _ in range(3)]
    marks, live = min(profiles, key=lambda profile: max(timestamp for _, timestamp in profile[0]))
    update = _time_updates(network, layers, repeats)

    # Lay the layers out end to end in execution order. Layer -1 marks the end of the forward pass.
    boundary = [layer for layer, _ in marks].index(-1)
    _, forward_end = marks[boundary]
    forward_marks = marks[:boundary]
    backward_ends = dict(marks[boundary + 1 :])
    order = {
        "forward": list(dict(forward_marks)),
        "backward": list(backward_ends),
        "update": list(reversed(range(len(update)))),
    }
    spans: dict[str, list[list[float]]] = {}
    boundaries = [0.0]
    clock = 0.0
    for phase in PHASES:
        seconds = update if phase == "update" else median_round[phase]
        spans[phase] = [[clock, clock] for _ in seconds]
        for i in order[phase]:
            spans[phase][i] = [_to_ms(clock), _to_ms(clock + seconds[i])]
            clock += seconds[i]
            boundaries.append(clock)

    # The pass that counted activations ran slower, so map its timestamps onto the timed step, layer by layer.
    forward_starts = dict(reversed(forward_marks))  # Reversed to keep the first mark of each layer.
    counted_at = [*reversed(forward_starts.values()), forward_end, *backward_ends.values()]
    times = np.interp([timestamp for timestamp, _ in live.changes], counted_at, boundaries[: len(counted_at)])

    return {
        "model": model or task.name,
        "batch": batch_size,
        "threads": torch.get_num_threads(),
        "layers": layer_names(network, layers),
        **spans,
        "beta": round(_beta(median_round), 3),
        "beta_low": round(_beta(kept[0]), 3),
        "beta_high": round(_beta(kept[-1]), 3),
        "counted": round(count_flops(task, network, data).beta, 3),
        "live": _downsample([_to_ms(t) for t in times], [size for _, size in live.changes]),
    }


def layer_names(model: nn.Module, layers: str | list[str] = "module") -> list[str]:
    """Name each layer after its module and the parameter-free modules that follow it, such as ``Conv+ReLU``."""
    layer_indices = {id(module): i for i, (_, module, _) in enumerate(trainable(model, layers))}
    blocks = layers if isinstance(layers, list) else []
    names: list[list[str]] = [[] for _ in layer_indices]
    current = -1
    for name, module in model.named_modules():
        if any(name.startswith(block + ".") for block in blocks):
            continue
        type_name = type(module).__name__.removesuffix("2d")
        if id(module) in layer_indices:
            current = layer_indices[id(module)]
            names[current] = [name if name in blocks or type_name == "Embedding" else type_name]
        elif current >= 0 and not list(module.children()) and not isinstance(module, (nn.Flatten, nn.Identity)):
            names[current].append(type_name)
    return ["+".join(parts) for parts in names]


def _total_seconds(times: dict[str, list[float]]) -> float:
    return sum(times["forward"]) + sum(times["backward"])


def _beta(times: dict[str, list[float]]) -> float:
    return sum(times["backward"]) / sum(times["forward"])


def _to_ms(seconds: float) -> float:
    return round(1e3 * float(seconds), 4)


def _mark_layers(
    task: Task, network: nn.Module, data: Any, layers: str | list[str]
) -> tuple[list[tuple[int, float]], Live]:
    """Count the activations of one step, and record when it reaches each layer.

    Returns:
        The marks and the activation memory. The marks are ``(layer, seconds)`` at the start of each layer's forward
        pass, then ``(-1, seconds)`` at the end of the forward pass, then ``(layer, seconds)`` for each gradient.
    """
    marks = []

    def mark(layer: int, *_: object) -> None:
        marks.append((layer, time.perf_counter()))

    def compute_loss(model: nn.Module, batch: Any) -> torch.Tensor:
        for index, (_, module, parameters) in enumerate(trainable(model, layers)):  # The model is a copy.
            module.register_forward_pre_hook(partial(mark, index))
            for parameter in parameters:
                parameter.register_post_accumulate_grad_hook(partial(mark, index))
        loss = task.loss(model, batch)
        mark(-1)
        return loss

    return marks, live_activations(replace(task, loss=compute_loss), network, data)


def _time_updates(model: nn.Module, layers: str | list[str], repeats: int) -> list[float]:
    rule = rules.SGD(lr=1e-3)
    times = []
    for _, _, parameters in trainable(copy.deepcopy(model), layers):
        weights = [p.detach() for p in parameters]
        grads = [torch.zeros_like(p) for p in parameters]
        best = float("inf")
        for _ in range(repeats):
            start = time.perf_counter()
            rule.apply(weights, grads, [None] * len(parameters), rule.lr)
            best = min(best, time.perf_counter() - start)
        times.append(best)
    return times


def _downsample(ms: list[float], sizes: list[int]) -> dict[str, list[float]]:
    """Merge memory changes that are less than 1/500 of the step apart, but preserve the peak."""
    kept: dict[str, list[float]] = {"ms": [0.0], "bytes": [0]}
    for timestamp, size in zip(ms, sizes):
        if timestamp - kept["ms"][-1] < ms[-1] / 500 and kept["bytes"][-1] != max(sizes):
            kept["bytes"][-1] = size
        else:
            kept["ms"].append(timestamp)
            kept["bytes"].append(size)
    return kept
