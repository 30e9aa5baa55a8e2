"""Direct feedback alignment: each block receives the model's output error through fixed random weights."""

from dataclasses import dataclass
from functools import partial
from math import prod

import torch
from torch import Tensor

from ...runtime.run import Run
from ...runtime.scheduling.threads import Program
from .auxiliary import count_batch_dims, create_fixed_weights
from .base import BlockwiseMethod
from .chain import Chain
from .stage import Stage


@dataclass(frozen=True)
class DirectFeedbackAlignment(BlockwiseMethod):
    """Direct feedback alignment (Nøkland 2016, arXiv 1609.01596).

    As in the paper, the gradient of the output h_k is replaced by ``e B_k``, where ``e = dL/dlogits`` is the model's
    output error and ``B_k`` is a fixed random matrix.

    This implementation pipelines the blocks. A block waits only for the last block's error and runs the forward passes
    of later batches in the meantime, so the gradients of block k of N have staleness N - 1 - k. The backward pass uses
    the block's latest weights and the activations saved by the forward pass.

    Args:
        blocks: Number of blocks, each with its own thread.
    """

    def programs(self, run: Run) -> list[Program]:
        chain = Chain(run, self.blocks, capacity=None)  # The 1F1B schedule already limits the batches in flight.
        logits = chain.outputs[-1]
        B = [
            create_fixed_weights(run, k, partial(draw_feedback_matrix, logits, h), block=k)
            for k, h in enumerate(chain.outputs)
        ]
        chain.keep_staleness()

        def run_block(k: int) -> None:
            def backward(stage: Stage, output: Tensor) -> None:
                if stage.block.last:
                    error = stage.compute_output_gradient(output)
                    for channel in chain.gradients[:-1]:
                        channel.send(error, stage.output.nbytes)
                    stage.backward(output)
                else:
                    error = chain.gradients[k].get().reshape(-1, len(B[k]))
                    stage.backward(output, (error @ B[k]).view_as(output))

            chain.run_1f1b(k, backward)

        return chain.programs(run_block)


def draw_feedback_matrix(logits: Tensor, output: Tensor) -> Tensor:
    """Draw a feedback matrix of shape [logits, features] that roughly preserves the error's norm at any width.

    For sequences, all positions share the matrix.

    Args:
        logits: An example of the model's output.
        output: An example of the block's output.
    """
    batch_dims = count_batch_dims(output, logits)
    features = prod(output.shape[batch_dims:])
    matrix: Tensor = torch.randn(prod(logits.shape[batch_dims:]), features) / features**0.5
    return matrix
