"""Asynchronous pipelines: each block computes the batches that the one before passes on, and never waits for a batch to
be complete."""

from __future__ import annotations

from dataclasses import dataclass

from torch import Tensor

from ...errors import ArgumentError, choose
from ...hooks import Grads
from ...queues import Queue
from ...replica import Layer
from ...rules import SGD
from ...run import Run
from ...threads import Program
from ...view import View
from .base import InBlocks
from .chain import Line
from .stage import Stage


@dataclass(frozen=True)
class Pipeline(InBlocks):
    """PipeDream on one machine (Harlap, Narayanan et al. 2018, arXiv 1806.03377), with a program for each block.

    Block k of N has N - k batches under way and takes turns between forward and backward passes ("1F1B").  So each of
    its gradients is N - 1 - k writes old when it is written.  The backward pass uses the forward pass's activations.

    Args:
        weights: which the backward pass uses.  "stashed": the forward pass's (PipeDream), at the price of a copy of the
            block's weights for each batch under way; "live": the newest.
        compensated: whether each gradient takes at once the steps that momentum would have made of it, had it come in
            time (spike compensation, Kosson et al. 2021, arXiv 2003.11666).  Only for the rule SGD.
    """

    weights: str = "stashed"
    compensated: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        choose("weights", self.weights, ("stashed", "live"))

    def programs(self, run: Run) -> list[Program]:
        if self.compensated and not isinstance(run.rule, SGD):
            raise ArgumentError(f"compensated=True is for the momentum of rules.SGD, not for {run.rule}")
        line = Line(run, self.blocks, places=None)  # the blocks' views bound what is under way
        down: list[Queue[Tensor]] = [run.clock.queue() for _ in line.blocks]

        def block(k: int) -> None:
            def backward(stage: Stage, output: Tensor) -> None:
                gradient = stage.backward(output, None if stage.block.last else down[k + 1].get())
                if gradient is not None:
                    down[k].put(gradient)

            def with_spike(view: View, layer: Layer, grads: Grads) -> None:
                """v = m v + g; x -= lr (a v + b g), with a and b for a gradient that is so many writes old."""
                assert view.batch is not None and isinstance(run.rule, SGD)
                m, old = run.rule.momentum, self.blocks - 1 - k
                b = (1 - run.rule.dampening) * sum(m**step for step in range(old))
                pairs = [(x, g + run.rule.weight_decay * x) for x, g in zip(layer.tensors, grads) if g is not None]
                run.write(view, layer, grads, scale=m**old)
                for x, g in pairs:
                    x.add_(g, alpha=-view.batch.lr * b)

            line.take_turns(k, backward, on_layer=with_spike if self.compensated else None, weights=self.weights)

        return line.programs(block)
