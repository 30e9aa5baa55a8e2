"""Gradient bias: how far the gradients that a run applies are from those of the weights that it applies them to.

A gradient is computed from weights that were read some time ago.  When it is about to be written, the gradient of the
same batch is computed anew from the weights as they are then, and the two are compared, layer by layer.
"""

from __future__ import annotations

import copy
import math
import statistics
import time
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from ..errors import positive_int
from ..hooks import Grads
from ..methods.base import Method
from ..replica import Layer, trainable
from ..runtime.results.result import Result
from ..task import Task
from ..train import train
from ..view import View
from .measure import looked_at


@dataclass(frozen=True)
class Sample:
    """One layer's gradient of one batch, against the fresh one.

    cosine: of the angle between them, 1 if they point the same way.  norm: length of the applied one over the fresh.
    """

    batch: int
    layer: int
    cosine: float
    norm: float


@dataclass(frozen=True)
class Bias:
    """The gradient bias of a run.

    Attributes:
        result: what the run has left.  On the virtual clock it is that of the run without samples, bit for bit.
        samples: in the order in which they were taken.
        seconds: of real time that the samples took, all workers together.  On real threads the workers stood still
            meanwhile, and others went on: there the run is another one than without samples.
    """

    result: Result
    samples: list[Sample]
    seconds: float

    def cosine(self, layer: int | None = None) -> float:
        """Mean cosine, of one layer or of all."""
        return statistics.fmean(s.cosine for s in self.samples if layer in (None, s.layer))

    def norm(self, layer: int | None = None) -> float:
        """Mean ratio of lengths, of one layer or of all."""
        return statistics.fmean(s.norm for s in self.samples if layer in (None, s.layer))


def gradient_bias(task: Task, method: Method, *, every: int = 10, **options: Any) -> Bias:
    """Train, and sample the bias of every so many batches.

    A batch's fresh gradients are those at its first write: what others write to its further layers while it is being
    written layer by layer does not count.  A gradient that a method averages is sampled before.

    Args:
        options: those of `minilayup.train`; the engine is threads or the virtual clock.
    """
    positive_int("every", every)
    fresh: dict[int, dict[int, Grads]] = {}  # batch -> layer -> gradients
    samples: list[Sample] = []
    spent: list[float] = []

    def look(view: View, layer: Layer, grads: Grads) -> None:
        assert view.batch is not None
        batch, start = view.batch.index, time.perf_counter()
        if batch % every:
            return
        if batch not in fresh:
            fresh[batch] = gradients_now(task, view)
        applied, now = flat(grads), flat(fresh[batch].pop(layer.index))
        lengths = float(applied.norm()), float(now.norm())
        if all(lengths):  # a gradient of zeros has no direction
            samples.append(
                Sample(batch, layer.index, float(applied @ now) / math.prod(lengths), lengths[0] / lengths[1])
            )
        spent.append(time.perf_counter() - start)

    result = train(task, looked_at(method, look), **options)
    return Bias(result, samples, sum(spent))


def gradients_now(task: Task, view: View) -> dict[int, Grads]:
    """{layer: gradients} of a view's batch at its replica's weights as they are now."""
    assert view.batch is not None
    model = copy.deepcopy(view.replica.module)
    cut = [own for _, _, own in trainable(model, view.replica.cut)]
    with torch.enable_grad(), torch.random.fork_rng(devices=[]):  # inside of a backward pass it is off
        loss = task.loss(model, view.batch.data)
    found = iter(torch.autograd.grad(loss, [p for own in cut for p in own], allow_unused=True))
    return {index: [next(found) for _ in own] for index, own in enumerate(cut)}


def flat(grads: Grads) -> Tensor:
    """A layer's gradients as one vector."""
    return torch.cat([grad.double().flatten() for grad in grads if grad is not None])
