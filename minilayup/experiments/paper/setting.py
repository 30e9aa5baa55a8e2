"""The methods and conditions of the simulated comparisons: four workers that train a small MLP on Fashion-MNIST."""

from __future__ import annotations

import math
from functools import cache
from typing import Any

from ...methods import ADPSGD, CO2, DDP, BackupSGD, DiLoCo, LayUp, LocalSGD, SlowMo
from ...runtime.engines.in_process import Virtual
from ...runtime.links import Link
from ...runtime.stragglers import MovingStraggler
from ...task import Task
from ...tasks import fashion_mnist
from .protocol import Condition, Contestant

WORKERS = 4
SKEW = 0.75  # On IID data, this task barely needs communication.
STEP_SECONDS = Virtual().forward + Virtual().backward
MOVE_EVERY = 10  # Steps of a fast worker after which a moving straggler moves on.

LAYUP = Contestant("LayUp", LayUp(WORKERS))
ONE_WAY = Contestant("LayUp one-way", LayUp(WORKERS, exchange="push-sum", probability=1.0), fixed=("probability",))
READINGS = (LAYUP, ONE_WAY)
OVERLAPPED = Contestant("DDP", DDP(WORKERS))
BACKUP = Contestant("BackupSGD", BackupSGD(WORKERS, backup=1))
NO_EXCHANGE = Contestant("no exchange", LayUp(WORKERS, probability=0.0), fixed=("probability",))
EFFICIENT = tuple(Contestant(cls.__name__, cls(WORKERS)) for cls in (LocalSGD, SlowMo, CO2, DiLoCo, ADPSGD))


@cache
def get_task(skew: float = 0.0) -> Task:
    """Return the task with a label skew. All conditions share one object, so that the cache hashes it once."""
    return fashion_mnist("small-mlp") if skew == 0 else get_task().skewed(skew)


def get_bandwidth(all_reduce_steps: float, workers: int = WORKERS) -> float:
    """Return the bandwidth at which an all-reduce of the model takes as long as ``all_reduce_steps`` batches."""
    size = sum(parameter.nbytes for parameter in get_task().model().parameters())
    return Link(bandwidth=1.0).all_reduce_time(size, workers) / (all_reduce_steps * STEP_SECONDS)


def make_condition(
    all_reduce: float = 0.0, latency: float = 0.0, slowdown: float = 1.0, is_moving: bool = False, skew: float = SKEW
) -> Condition:
    """Create a condition of the four-worker comparisons.

    Args:
        all_reduce: Transmission time of one all-reduce, in steps. 0 means unlimited bandwidth.
        latency: Network latency in virtual seconds.
        slowdown: Slowdown factor of the straggler. 1 means none.
        is_moving: Whether the workers take turns as the straggler. Otherwise it is the last worker.
        skew: Label skew of the shards.
    """
    parts = []
    options: dict[str, Any] = {}
    if all_reduce or latency:
        bandwidth = get_bandwidth(all_reduce) if all_reduce else math.inf
        options["link"] = Link(latency, bandwidth, all_reduce="tree")
        parts += [f"all-reduce {all_reduce:g} steps"] * bool(all_reduce) + [f"latency {latency:g} s"] * bool(latency)
    if slowdown > 1:
        moving = MovingStraggler(slowdown, seconds=MOVE_EVERY * STEP_SECONDS)
        options["slow"] = moving if is_moving else {WORKERS - 1: slowdown}
        parts.append(f"{slowdown:g}× {'moving ' * is_moving}straggler")
    if skew != SKEW:
        parts.append(f"skew {skew:g}" if skew else "IID")
    base = make_condition() if options and skew == SKEW else None
    return Condition(", ".join(parts) or "free network", get_task(skew), options, base)
