"""Synchronous data-parallel SGD: N workers compute one large batch, at the pace of the slowest worker."""

from dataclasses import dataclass

from .. import core
from ..errors import positive_int
from ..runtime.method import Method
from ..runtime.run import Run
from ..runtime.scheduling.threads import Program
from .adapter import adapt


@dataclass(frozen=True)
class SyncSGD(Method):
    """Synchronous SGD: each worker computes the gradient of one batch, and all workers apply the mean.

    The update is ``x_i -= lr * opt(1/n sum_j g_j)``, so the replicas stay identical. DistributedDataParallel (Li et al.
    2020, arXiv 2006.15704) does the same, but also overlaps the all-reduce with the backward pass.

    Args:
        workers: Number of workers, each with one replica.
    """

    workers: int = 2
    synchronous = True
    identical = True

    def __post_init__(self) -> None:
        positive_int("workers", self.workers)

    def programs(self, run: Run) -> list[Program]:
        # Gradients are unscaled and clipped after the all-reduce, as with DistributedDataParallel.
        adapted = adapt(run, self, view=lambda replica, on_layer: run.view(replica, on_layer, update="manual"))
        return [Program(i, worker) for i, worker in enumerate(core.sync_sgd(adapted))]
