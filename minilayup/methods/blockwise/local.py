"""Local learning: each block updates from a local signal, without waiting for gradients from later blocks."""

from abc import abstractmethod
from collections.abc import Callable
from dataclasses import dataclass

from torch import Tensor

from ...runtime.run import Run
from ...runtime.scheduling.budget import Batch
from ...runtime.scheduling.threads import Program
from .base import BlockwiseMethod
from .chain import Chain

# A teacher maps a batch and a block's float32 output to the gradient that the block backpropagates from that output.
Teacher = Callable[[Batch, Tensor], Tensor]


@dataclass(frozen=True)
class LocalLearning(BlockwiseMethod):
    """The training loop shared by local learning methods such as `Greedy` and `BLL`.

    Subclasses implement `teachers`, which supplies the blocks' local gradients. The last block uses the task's loss, so
    ``blocks=1`` is ordinary backpropagation.
    """

    @abstractmethod
    def teachers(self, run: Run, line: Chain) -> list[Teacher]:
        """Return a function ``(batch, output) -> local gradient of output`` for each model block but the last."""

    def programs(self, run: Run) -> list[Program]:
        chain = Chain(run, self.blocks)
        teachers = self.teachers(run, chain)

        def run_block(k: int) -> None:
            stage = chain.stage(k)
            for batch, x in chain.inputs(k):
                output = stage.forward(batch, x)
                chain.send_forward(k, batch, output)
                if stage.block.last:
                    stage.backward(output)
                else:
                    with stage.time_auxiliary():
                        gradient = teachers[k](batch, output.detach().float())
                    stage.backward(output, gradient)

        return chain.programs(run_block)
