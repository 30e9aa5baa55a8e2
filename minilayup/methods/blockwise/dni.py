"""Synthetic gradients: each block learns from what a small network expects its gradient to be."""

from __future__ import annotations

import copy
from dataclasses import dataclass
from functools import partial

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ...errors import number
from ...queues import Queue
from ...rules import AdamW
from ...run import Run
from ...threads import Program
from .auxiliary import Beside, drawing
from .base import InBlocks
from .chain import Line
from .labels import count_classes, one_hot
from .stage import Computed, input_of


@dataclass(frozen=True)
class DNI(InBlocks):
    """Decoupled neural interfaces (Jaderberg et al. 2017, arXiv 1608.05343): block k learns from the gradient that its
    predictor S_k expects, and S_k learns from the gradient that block k + 1 then finds at its input, which rests on a
    prediction itself.

    The backward pass of a block uses its newest weights and its own activations.  S_k learns before the next batch
    comes, for which the block waits until the one above has learnt.

    Args:
        conditioned: whether the predictors see the labels, too (the paper's cDNI, which learns much faster).
        rate: the predictors' learning rate, for Adam.
    """

    conditioned: bool = True
    rate: float = 1e-3

    def __post_init__(self) -> None:
        super().__post_init__()
        number("rate", self.rate, 0)

    def programs(self, run: Run) -> list[Program]:
        line = Line(run, self.blocks)
        classes = count_classes(run, line.outputs[-1]) if self.conditioned else 0
        rule = AdamW(self.rate, weight_decay=0.0)
        S = [Beside(run, k, partial(Predictor, h, classes), rule) for k, h in enumerate(line.outputs[:-1])]
        rows = run.plan.batch_size  # S expects the gradient of each sample's own loss: that of the mean is tiny
        sizes = gradient_sizes(run, line)
        found: list[Queue[Tensor]] = [run.clock.queue() for _ in line.blocks]  # gradients at the blocks' inputs

        def block(k: int) -> None:
            stage = line.stage(k)
            for batch, x in line.inputs(k):
                output = stage.forward(batch, x)
                line.pass_on(k, batch, output)
                if stage.block.last:
                    if (gradient := stage.backward(output)) is not None:
                        found[k].put(gradient)
                    continue
                with stage.beside():
                    expected = S[k](output.detach().float(), one_hot(batch, classes) if classes else None)
                gradient = stage.backward(output, no_longer(expected.detach() / rows, sizes[k]))
                if gradient is not None:
                    found[k].put(gradient)
                target = found[k + 1].get().float()
                with stage.beside():
                    ((expected - rows * target).square().sum() / (2 * rows)).backward()
                    S[k].step(batch)

        return line.programs(block)


def gradient_sizes(run: Run, line: Line) -> list[float]:
    """Root mean square of the gradient of each block's output, before any training."""
    model = copy.deepcopy(run.model)
    data = run.task.batch(torch.arange(run.plan.batch_size), run.device(0), run.seed, 0)
    outputs = [input_of(run.task, data)]
    with drawing(run, 0):
        for block in line.blocks:
            outputs.append(block.of(model)(outputs[-1]))
        found = torch.autograd.grad(run.task.loss(Computed(outputs[-1]), data), outputs[1:])
    return [float(gradient.square().mean().sqrt()) for gradient in found]


def no_longer(expected: Tensor, size: float) -> Tensor:
    """The expected gradient, at most as large as true ones are at first: a predictor that learns overshoots."""
    return expected * min(1.0, size / max(1e-30, float(expected.square().mean().sqrt())))


class Predictor(nn.Module):
    """One hidden layer, twice as wide as the output, at each place of a picture.  At first it expects 0, from which no
    block learns.

    Args:
        output: of the block, as an example: [B, features], [B, channels, height, width] or [B, T, features].
        classes: of the labels that it is told; 0: none.
    """

    def __init__(self, output: Tensor, classes: int) -> None:
        super().__init__()
        width = output.shape[1 if output.dim() == 4 else -1]
        self.first, self.last = nn.Linear(width, 2 * width), nn.Linear(2 * width, width)
        self.label = nn.Linear(max(1, classes), 2 * width, bias=False)
        nn.init.zeros_(self.last.weight), nn.init.zeros_(self.last.bias)

    def forward(self, output: Tensor, label: Tensor | None) -> Tensor:
        features = output.movedim(1, -1) if output.dim() == 4 else output
        hidden = self.first(features)
        if label is not None:
            told: Tensor = self.label(label)
            hidden = hidden + told.reshape(len(told), *[1] * (hidden.dim() - 2), -1)
        expected: Tensor = self.last(F.relu(hidden))
        return expected.movedim(-1, 1) if output.dim() == 4 else expected
