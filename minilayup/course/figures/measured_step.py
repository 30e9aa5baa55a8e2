"""One step of SGD measured, layer by layer: the time of each pass, and the bytes that wait for the backward pass.

`measure_step` measures a step of any task.  Times are `minilayup.runtime.engines.costs.measure`'s.  Live activations are
counted in a pass of their own, because counting takes time: see `minilayup.experiments.footprint.live_activations`.
"""

from __future__ import annotations

import copy
import time
from typing import Any

import numpy as np
import torch
from torch import nn

from ... import rules
from ...data.sampler import Stream
from ...errors import positive_int
from ...experiments.flops import count_flops
from ...experiments.footprint import live_activations
from ...replica import trainable
from ...runtime.engines import costs
from ...task import Task

PHASES = ("forward", "backward", "update")


def measure_step(
    task: Task,
    batch_size: int,
    model: str = "",
    layers: str | list[str] = "module",
    rounds: int = 10,
    repeats: int = 10,
) -> dict[str, Any]:
    """Measure one step of SGD on this machine, with as many threads as torch is set to: where its time and memory go.

    Args:
        model: what to call it in pictures; default: the task's name.
        layers: how the model is cut, see `minilayup.replica.trainable`.
        rounds: each takes a time for every layer, the fastest of ``repeats``.  The faster half of the rounds is kept,
            since what else the machine does only makes a step longer; returned are the round whose β is in the middle
            of these, and their lowest and highest β.

    Returns: "model", "batch", "threads", "layers" (names); "forward", "backward", "update": [start, end] of each
        layer's share in milliseconds; "beta", "beta_low", "beta_high": the time of backward over that of forward;
        "counted": the same for floating-point operations (see `minilayup.experiments.flops`); "live": "ms" and "bytes",
        the bytes live from each of these times on.
    """
    positive_int("rounds", rounds)
    trial = task.model()
    data = task.train.batch(Stream(task.train, batch_size, seed=0).rows(0))
    measured = sorted((costs.measure(task, trial, data, layers, repeats) for _ in range(rounds)), key=_seconds)
    kept = sorted(measured[: -(-rounds // 2)], key=_beta)
    middle, betas = kept[len(kept) // 2], [_beta(times) for times in kept]
    live = min((live_activations(task, trial, data, layers) for _ in range(3)), key=lambda run: run.marks[-1][1])
    update = _update_times(trial, layers, repeats)

    # One layer after the other, in the order in which the passes came to them.
    end = [i for i, _ in live.marks].index(-1)
    order = {
        "forward": list(dict(live.marks[:end])),
        "backward": list(dict(live.marks[end + 1 :])),
        "update": list(reversed(range(len(update)))),
    }
    spans: dict[str, list[list[float]]] = {}
    borders, clock = [0.0], 0.0  # on the measured step's clock
    for phase in PHASES:
        seconds = update if phase == "update" else middle[phase]
        spans[phase] = [[clock, clock] for _ in seconds]
        for i in order[phase]:
            spans[phase][i] = [_ms(clock), _ms(clock + seconds[i])]
            clock += seconds[i]
            borders.append(clock)

    # The counting pass ran slower: its times are carried over, layer by layer.
    last = dict(live.marks[end + 1 :])
    counted_at = [*dict(reversed(live.marks[:end])).values()][::-1]
    counted_at = [*counted_at, live.marks[end][1], *(last[i] for i in order["backward"])]
    times = np.interp([at for at, _ in live.changes], counted_at, borders[: len(counted_at)])
    return {
        "model": model or task.name,
        "batch": batch_size,
        "threads": torch.get_num_threads(),
        "layers": layer_names(trial, layers),
        **spans,
        "beta": round(_beta(middle), 3),
        "beta_low": round(betas[0], 3),
        "beta_high": round(betas[-1], 3),
        "counted": round(count_flops(task, trial, data).beta, 3),
        "live": _thinned([_ms(t) for t in times], [size for _, size in live.changes]),
    }


def layer_names(model: nn.Module, layers: str | list[str] = "module") -> list[str]:
    """What a layer's share of a pass holds: itself and the modules without parameters that follow it."""
    readers = {id(module): i for i, (_, module, _) in enumerate(trainable(model, layers))}
    blocks = layers if isinstance(layers, list) else []
    found: list[list[str]] = [[] for _ in readers]
    at = -1
    for name, module in model.named_modules():
        if any(name.startswith(block + ".") for block in blocks):
            continue
        kind = type(module).__name__.removesuffix("2d")
        if id(module) in readers:
            at = readers[id(module)]
            found[at] = [name if name in blocks or kind == "Embedding" else kind]
        elif at >= 0 and not list(module.children()) and not isinstance(module, (nn.Flatten, nn.Identity)):
            found[at].append(kind)
    return ["+".join(parts) for parts in found]


def _seconds(times: dict[str, list[float]]) -> float:
    return sum(times["forward"]) + sum(times["backward"])


def _beta(times: dict[str, list[float]]) -> float:
    return sum(times["backward"]) / sum(times["forward"])


def _ms(seconds: float) -> float:
    return round(1e3 * float(seconds), 4)


def _update_times(model: nn.Module, layers: str | list[str], repeats: int) -> list[float]:
    rule, found = rules.SGD(lr=1e-3), []
    for _, _, own in trainable(copy.deepcopy(model), layers):
        weights, grads = [p.detach() for p in own], [torch.zeros_like(p) for p in own]
        best = float("inf")
        for _ in range(repeats):
            start = time.perf_counter()
            rule.apply(weights, grads, [None] * len(own), rule.lr)
            best = min(best, time.perf_counter() - start)
        found.append(best)
    return found


def _thinned(ms: list[float], sizes: list[int]) -> dict[str, list[float]]:
    """Changes that happen within a 500th of the time of each other are one, except at the peak."""
    kept: dict[str, list[float]] = {"ms": [0.0], "bytes": [0]}
    for at, size in zip(ms, sizes):
        if at - kept["ms"][-1] < ms[-1] / 500 and kept["bytes"][-1] != max(sizes):
            kept["bytes"][-1] = size
        else:
            kept["ms"].append(at)
            kept["bytes"].append(size)
    return kept
