"""LPPSGD: as LAPSGD, but every other batch a trainer computes gradients for its own block of layers only."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from ...errors import positive_int
from ...hooks import Grads
from ...replica import Layer, Replica
from ...run import Run
from ...view import View
from .lapsgd import LAPSGD


@dataclass(frozen=True)
class LPPSGD(LAPSGD):
    """Locally-partitioned asynchronous parallel SGD (Chatterjee, Kungurtsev and Alistarh 2022, arXiv 2203.06638).

    The weights are cut into P blocks of about equal size, one for each trainer of a device.  It takes turns: one batch
    for all gradients, one for those of its block, whose backward pass ends there and is shorter the nearer the block is
    to the output.  The authors cut between tensors, here it is between layers; with more trainers than layers some have
    no block, and compute all gradients each time.

    Args:
        workers, trainers, steps, post_local: as for `LAPSGD`.
        full_until: samples until which all batches are for all gradients.
    """

    full_until: int = 0

    def __post_init__(self) -> None:
        super().__post_init__()
        positive_int("full_until", self.full_until, at_least=0)

    def train(self, run: Run, x: Replica, momentum: list[Any], p: int) -> None:
        def write(view: View, layer: Layer, grads: Grads) -> None:
            run.write(view, layer, grads, state=momentum[layer.index])

        view = run.view(x, write, "block")
        block, partly = blocks(x, self.trainers)[p], False
        for batch in run.batches(x.worker):
            view.train_only(block if partly else None)
            loss = view.forward(batch)
            view.backward(loss)
            partly = not partly and batch.samples >= self.full_until and len(block) > 0


def blocks(x: Replica, count: int) -> list[range]:
    """Cut a replica's layers into so many blocks in a row, of about as many weights each.  Some may be empty."""
    sizes = [sum(tensor.numel() for tensor in layer.tensors) for layer in x.layers]
    middles = [sum(sizes[:k]) + size / 2 for k, size in enumerate(sizes)]
    starts = [sum(middle * count < p * sum(sizes) for middle in middles) for p in range(count + 1)]
    return [range(start, stop) for start, stop in pairwise(starts)]
