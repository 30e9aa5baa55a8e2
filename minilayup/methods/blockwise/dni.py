"""Synthetic gradients: each model block trains on a small network's prediction of its gradient."""

from dataclasses import dataclass
from functools import partial

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ...errors import number
from ...rules import AdamW
from ...runtime.run import Run
from ...runtime.scheduling.threads import Program
from .auxiliary import AuxiliaryNetwork
from .base import BlockwiseMethod
from .chain import Chain
from .labels import count_classes, one_hot
from .probe import run_first_batch


@dataclass(frozen=True)
class DNI(BlockwiseMethod):
    """Decoupled neural interfaces (Jaderberg et al. 2017, arXiv 1608.05343).

    As in the paper, block k backpropagates a synthetic gradient from its predictor. The predictor is trained to match
    the gradient at the input of block k + 1, which is itself based on a prediction.

    In this implementation, the predictor is updated before the next batch starts, so block k waits for the backward
    pass of block k + 1. Synthetic gradients are clipped to the initial magnitude of the true gradients. A block's
    backward pass uses its latest weights and its own activations.

    Args:
        blocks: Number of blocks, each with its own thread.
        conditioned: Whether the predictors also receive the labels (the paper's cDNI, which learns much faster).
        rate: Learning rate of the predictors' Adam optimizer.
    """

    conditioned: bool = True
    rate: float = 1e-3

    def __post_init__(self) -> None:
        super().__post_init__()
        number("rate", self.rate, 0)

    def programs(self, run: Run) -> list[Program]:
        chain = Chain(run, self.blocks)
        classes = count_classes(run, chain.outputs[-1]) if self.conditioned else 0
        optimizer = AdamW(self.rate, weight_decay=0.0)
        predictors = [
            AuxiliaryNetwork(run, k, partial(Predictor, output, classes), optimizer, block=k)
            for k, output in enumerate(chain.outputs[:-1])
        ]
        batch_size = run.budget.batch_size
        can_overflow = run.plan.autocast == "float16" or any(h.dtype == torch.float16 for h in chain.outputs)

        run.memory.begin_optional()
        max_rms = run.memory.floats(self.blocks)  # Checkpointed, because the untrained model is not kept.
        if run.memory.fresh:
            for k, rms in enumerate(measure_gradient_rms(run, chain)):
                max_rms[k] = rms

        def run_block(k: int) -> None:
            stage = chain.stage(k)
            for batch, x in chain.inputs(k):
                output = stage.forward(batch, x)
                chain.send_forward(k, batch, output)
                if stage.block.last:
                    chain.send_backward(k, x, stage.backward(output))
                    continue

                # Predict the gradient of each sample's loss, because that of the batch mean is tiny.
                with stage.time_auxiliary():
                    labels = one_hot(batch, classes) if classes else None
                    predicted = predictors[k](output.detach().float(), labels)
                synthetic = clip_rms(predicted.detach() / batch_size, max_rms[k])
                chain.send_backward(k, x, stage.backward(output, synthetic))

                target = chain.gradients[k].get().float()
                with stage.time_auxiliary():
                    predictor_loss = (predicted - batch_size * target).square().sum() / (2 * batch_size)
                    predictor_loss.backward()
                    if not can_overflow or target.isfinite().all():  # The test waits for the GPU.
                        predictors[k].step(batch)
                    else:  # The next block has overflowed in float16.
                        predictors[k].module.zero_grad()

        return chain.programs(run_block)


def measure_gradient_rms(run: Run, chain: Chain) -> list[float]:
    """Return the root mean square of the true gradient at each block's output, for the untrained model."""
    with run_first_batch(run, chain.blocks) as (outputs, loss):
        for output in outputs:
            output.retain_grad()
        loss.backward()  # Reentrant activation checkpointing does not support autograd.grad().
    return [0.0 if output.grad is None else float(output.grad.square().mean().sqrt()) for output in outputs]


def clip_rms(gradient: Tensor, max_rms: float) -> Tensor:
    """Limit a synthetic gradient's root mean square to ``max_rms``, because predictors overshoot while they learn."""
    rms = gradient.square().mean().sqrt().double().clamp(min=1e-30)  # A Python number would wait for the GPU.
    return gradient * (torch.full_like(rms, max_rms) / rms).clamp(max=1.0)


class Predictor(nn.Module):
    """A network that predicts the gradient of a block's output.

    It has one hidden layer twice as wide as that output, and is applied at each spatial or sequence position. It
    initially predicts zero, so an untrained predictor contributes no gradient.

    Args:
        output: An example of the block's output, of shape [batch, features], [batch, channels, height, width] or
            [batch, sequence, features].
        classes: Number of classes to condition on, or 0 for no conditioning.
    """

    def __init__(self, output: Tensor, classes: int) -> None:
        super().__init__()
        width = output.shape[1 if output.dim() == 4 else -1]
        self.first = nn.Linear(width, 2 * width)
        self.last = nn.Linear(2 * width, width)
        self.label = nn.Linear(max(1, classes), 2 * width, bias=False)
        nn.init.zeros_(self.last.weight)
        nn.init.zeros_(self.last.bias)

    def forward(self, output: Tensor, label: Tensor | None) -> Tensor:
        features = output.movedim(1, -1) if output.dim() == 4 else output
        hidden = self.first(features)
        if label is not None:
            embedding: Tensor = self.label(label)
            broadcast_dims = [1] * (hidden.dim() - 2)
            hidden = hidden + embedding.reshape(len(embedding), *broadcast_dims, -1)

        predicted: Tensor = self.last(F.relu(hidden))
        return predicted.movedim(-1, 1) if output.dim() == 4 else predicted
