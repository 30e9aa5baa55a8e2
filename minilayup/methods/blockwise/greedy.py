"""Greedy learning: each block has a small classifier of its own, and learns to make that one right."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from math import prod

from torch import Tensor, nn

from ...budget import Batch
from ...run import Run
from .auxiliary import Beside, alike
from .chain import Line
from .local import Local, Teacher
from .stage import Computed


@dataclass(frozen=True)
class Greedy(Local):
    """Decoupled greedy learning (Belilovsky, Eickenberg and Oyallon 2020, arXiv 1901.08164): all blocks learn in
    parallel, each from the task's loss of an auxiliary network on its own output.

    The backward pass of a block uses its newest weights and its own activations; nothing comes from above.  The
    auxiliary network is linear here, the smallest of the paper's.
    """

    def teachers(self, run: Run, line: Line) -> list[Teacher]:
        def teacher(k: int) -> Teacher:
            shared = alike(line.outputs[k], line.outputs[-1])
            form = line.outputs[-1].shape[shared:]
            classifier = Beside(run, k, partial(nn.Linear, prod(line.outputs[k].shape[shared:]), prod(form)))

            def gradient(batch: Batch, output: Tensor) -> Tensor:
                logits = classifier(output.requires_grad_().flatten(shared)).view(*output.shape[:shared], *form)
                run.task.loss(Computed(logits.to(line.outputs[-1].dtype)), batch.data).backward()
                classifier.step(batch)
                assert output.grad is not None
                return output.grad

            return gradient

        return [teacher(k) for k in range(self.blocks - 1)]
