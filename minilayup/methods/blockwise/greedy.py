"""Greedy learning: each model block is trained through its own small auxiliary classifier."""

from dataclasses import dataclass
from functools import partial
from math import prod

from torch import Tensor, nn

from ...runtime.run import Run
from ...runtime.scheduling.budget import Batch
from .auxiliary import AuxiliaryNetwork, count_batch_dims
from .chain import Chain
from .local import LocalLearning, Teacher
from .stage import PrecomputedModel


@dataclass(frozen=True)
class Greedy(LocalLearning):
    """Decoupled greedy learning (Belilovsky, Eickenberg and Oyallon 2020, arXiv 1901.08164).

    As in the paper, all blocks train in parallel. Each feeds its output to an auxiliary network and minimizes the
    task's loss on that network's prediction. This implementation uses a linear network, the smallest of the paper's.

    A block's backward pass uses its latest weights and its own activations. It receives nothing from later blocks.

    Args:
        blocks: Number of blocks, each with its own thread.
    """

    def teachers(self, run: Run, line: Chain) -> list[Teacher]:
        example_logits = line.outputs[-1]

        def make_teacher(k: int) -> Teacher:
            example = line.outputs[k]
            batch_dims = count_batch_dims(example, example_logits)
            logit_shape = example_logits.shape[batch_dims:]
            classifier = AuxiliaryNetwork(
                run, k, partial(nn.Linear, prod(example.shape[batch_dims:]), prod(logit_shape)), block=k
            )

            def compute_gradient(batch: Batch, output: Tensor) -> Tensor:
                features = output.requires_grad_().flatten(batch_dims)
                logits = classifier(features).view(*output.shape[:batch_dims], *logit_shape)
                loss = run.task.loss(PrecomputedModel(logits.to(example_logits.dtype)), batch.data)
                loss.backward()
                classifier.step(batch)
                assert output.grad is not None
                return output.grad

            return compute_gradient

        return [make_teacher(k) for k in range(self.blocks - 1)]
