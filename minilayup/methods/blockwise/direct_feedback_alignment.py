"""Direct feedback alignment: the error at the model's output goes to each block, through fixed random weights."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from math import prod

import torch
from torch import Tensor

from ...queues import Queue
from ...run import Run
from ...threads import Program
from .auxiliary import alike, fixed
from .base import InBlocks
from .chain import Line
from .stage import Stage


@dataclass(frozen=True)
class DirectFeedbackAlignment(InBlocks):
    """``dL/dh_k = e B_k`` with the error ``e = dL/dlogits`` (Nøkland 2016, arXiv 1609.01596).  ``B_k`` is random and
    never changes.

    No block waits for the one above, only for the error of the last one.  Meanwhile it computes the next batches, so
    block k of N writes gradients that are N - 1 - k writes old.  Its backward pass uses its newest weights and the
    forward pass's activations.
    """

    def programs(self, run: Run) -> list[Program]:
        line = Line(run, self.blocks, places=None)  # the blocks' views bound what is under way
        logits = line.outputs[-1]
        B = [fixed(run, k, partial(random_feedback, logits, h)) for k, h in enumerate(line.outputs)]
        errors: list[Queue[Tensor]] = [run.clock.queue() for _ in line.blocks]

        def block(k: int) -> None:
            def backward(stage: Stage, output: Tensor) -> None:
                if not stage.block.last:
                    e = errors[k].get().float().reshape(-1, len(B[k]))
                    stage.backward(output, (e @ B[k]).view_as(output))
                    return
                (e,) = torch.autograd.grad(output, stage.output, retain_graph=True)
                for below in errors[:-1]:
                    below.put(e)
                stage.backward(output)

            line.take_turns(k, backward)

        return line.programs(block)


def random_feedback(logits: Tensor, output: Tensor) -> Tensor:
    """[logits, features] for a block whose output looks like this; in a text the same for each place.

    What it makes of an error is about as long as that, however many features there are.
    """
    shared = alike(output, logits)
    features = prod(output.shape[shared:])
    drawn: Tensor = torch.randn(prod(logits.shape[shared:]), features) / features**0.5
    return drawn
