"""Blocks that learn at once: none waits for what the blocks above it make of its output."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable
from dataclasses import dataclass

from torch import Tensor

from ...budget import Batch
from ...run import Run
from ...threads import Program
from .base import InBlocks
from .chain import Line

# A batch and a block's output for it, in float32 -> the gradient of that output.
Teacher = Callable[[Batch, Tensor], Tensor]


@dataclass(frozen=True)
class Local(InBlocks):
    """What greedy, block-local and similar learning share: the loop of each block.

    A method says who teaches each block.  The last block has the task's loss.  One block is backpropagation.
    """

    @abstractmethod
    def teachers(self, run: Run, line: Line) -> list[Teacher]:
        """For each block but the last, who says from its output and the batch alone how the output is to change."""

    def programs(self, run: Run) -> list[Program]:
        line = Line(run, self.blocks)
        teachers = self.teachers(run, line)

        def block(k: int) -> None:
            stage = line.stage(k)
            for batch, x in line.inputs(k):
                output = stage.forward(batch, x)
                line.pass_on(k, batch, output)
                if stage.block.last:
                    stage.backward(output)
                else:
                    with stage.beside():
                        gradient = teachers[k](batch, output.detach().float())
                    stage.backward(output, gradient)

        return line.programs(block)
