"""The methods and conditions of the simulated comparisons: four workers that train a small MLP on Fashion-MNIST."""

from functools import cache
from typing import Any

from ...methods import ADPSGD, DDP, BackupSGD, DiLoCo, LayUp, SlowMo
from ...runtime.comm.links import Link
from ...task import Task
from ...tasks import fashion_mnist
from ...trainer.engines.in_process import Virtual
from ...weights.memory import count_bytes
from .protocol import Condition, Contestant

WORKERS = 4
SKEW = 0.75  # On IID data, this task barely needs communication.
STEP_SECONDS = Virtual().forward + Virtual().backward

FIXED = ("probability",)
LAYUP = Contestant("LayUp", LayUp(WORKERS, probability=1.0), FIXED)
ONE_WAY = Contestant("LayUp one-way", LayUp(WORKERS, exchange="push-sum", probability=1.0), FIXED)
OVERLAPPED = Contestant("DDP", DDP(WORKERS))
BACKUP = Contestant("BackupSGD", BackupSGD(WORKERS, backup=1))
# SlowMo includes LocalSGD, as its case without outer momentum.
EFFICIENT = tuple(Contestant(cls.__name__, cls(WORKERS)) for cls in (SlowMo, DiLoCo, ADPSGD))


@cache
def get_task(skew: float = 0.0) -> Task:
    """Return the task with a label skew. All conditions share one object, so that the cache hashes it once."""
    return fashion_mnist("small-mlp") if skew == 0 else get_task().skewed(skew)


def get_bandwidth(all_reduce_steps: float) -> float:
    """Return the bandwidth at which an all-reduce of the model takes as long as ``all_reduce_steps`` batches."""
    size = count_bytes(get_task().model().parameters())
    return Link(bandwidth=1.0).all_reduce_time(size, WORKERS) / (all_reduce_steps * STEP_SECONDS)


def make_condition(all_reduce: float = 0.0, delay: float = 0.0, slowdown: float = 1.0, skew: float = SKEW) -> Condition:
    """Create a condition of the four-worker comparisons.

    Args:
        all_reduce: Transmission time of one all-reduce, in steps. 0 means unlimited bandwidth.
        delay: Latency of the last worker's link in virtual seconds, if the bandwidth is unlimited.
        slowdown: Slowdown factor of the last worker. 1 means none.
        skew: Label skew of the shards.
    """
    parts = [] if skew else ["IID"]
    options: dict[str, Any] = {}
    if all_reduce:
        options["link"] = Link(bandwidth=get_bandwidth(all_reduce), all_reduce="tree")
        parts.append(f"all-reduce {all_reduce:g} steps")
    elif delay:
        options["link"] = {WORKERS - 1: Link(delay, all_reduce="tree")}
        parts.append(f"one link delayed by {delay:g} s")
    if slowdown > 1:
        options["slow"] = {WORKERS - 1: slowdown}
        parts.append(f"{slowdown:g}× straggler")
    base = make_condition(skew=skew) if options else None
    return Condition(", ".join(parts) or "free network", get_task(skew), options, base)
