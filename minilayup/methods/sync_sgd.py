"""Synchronous data-parallel SGD: N workers compute one large batch, at the pace of the slowest worker."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from ..errors import positive_int
from ..runtime.hooks import Grads
from ..runtime.replica import Layer
from ..runtime.run import Run
from ..runtime.threads import Program
from ..runtime.view import View
from .base import Method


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
        replicas = [run.replica(i) for i in range(self.workers)]

        def worker(i: int) -> None:
            local_grads: dict[int, Grads] = {}

            def on_layer(view: View, layer: Layer, grads: Grads) -> None:
                local_grads[layer.index] = grads

            view = run.view(replicas[i], on_layer, update="manual")
            for batch in run.rounds(i):
                loss = view.forward(batch)
                view.backward(loss)

                grads: Grads = []
                for layer in replicas[i].layers:
                    grads += local_grads.pop(layer.index, [None] * len(layer.tensors))  # None for an unused layer.
                mean = iter(run.all_reduce(i, grads))
                grads.clear()
                run.step(view, {layer: [next(mean) for _ in layer.tensors] for layer in replicas[i].layers})
                del mean  # Free the gradients before the next backward pass.

        return [Program(i, partial(worker, i)) for i in range(self.workers)]
