"""Block-local learning as the code does it that its authors have published, with its quirks."""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ...budget import Batch
from ...rules import SGD
from ...run import Run
from .auxiliary import Beside
from .chain import Line
from .labels import one_hot
from .local import Teacher

QUIRKS = {
    "heads": "the prediction heads are never trained: their gradients are deleted before their step",
    "sign": "the similarity with the feedback is made small, where the derivation makes it large",
    "scale": "the similarity is a sum over the batch divided by its size squared, so it hardly counts",
}


def released(run: Run, line: Line, k: int, classes: int, repaired: Sequence[str]) -> Teacher:
    """What the program of github.com/CeFKZP/congenial-octo-tribble (commit e3377a95) tells block ``k``.

    For each boundary it has a linear map G from the label to one number a channel, which regresses to the mean features
    of each class, and a linear prediction head P.  With features x (the largest value of each channel, centred, of
    length 1) the block learns from

        0.7 mean of (x_i . x_j)^2 over pairs  +  0.25 similarity of x and G y  +  0.5 cross-entropy of P.

    Left out are its denoising loss, whose weight there is 0, and the factor 0.43 and the label smoothing of the last
    block's loss, which here is the task's.

    Args:
        repaired: of `QUIRKS`, those that are to be mended.
    """
    example = line.outputs[k]
    channels = normalised(example).shape[1]
    feedback = Beside(run, 2 * k, lambda: nn.Linear(classes, channels, bias=False), SGD(0.9, 0.01, 0.01))
    head = Beside(run, 2 * k + 1, lambda: nn.Linear(head_input(example).shape[1], classes, bias=False))
    sign = -1 if "sign" in repaired else 1

    def gradient(batch: Batch, output: Tensor) -> Tensor:
        y, rows = one_hot(batch, classes), len(output)
        x = normalised(output.requires_grad_())
        pairs = (x @ x.T).square().clamp(max=1)
        correlation = (pairs.sum() - pairs.diagonal().sum()) / rows**2
        similarity = sign * (x * feedback(y).detach()).sum() / (rows if "scale" in repaired else rows**2)
        prediction = F.cross_entropy(head(head_input(output)), y, label_smoothing=0.1)
        (0.7 * correlation + 0.25 * similarity + 0.5 * prediction).backward()

        prototypes = y.T @ x.detach() / y.sum(0).clamp(min=1).unsqueeze(1)  # a class that is not there has zeros
        ((feedback(torch.eye(classes)) - prototypes).square().sum() / 2).backward()
        feedback.step(batch)
        if "heads" in repaired:
            head.step(batch)
        head.module.zero_grad()
        assert output.grad is not None
        return output.grad

    return gradient


def normalised(output: Tensor) -> Tensor:
    """One number for each channel, [B, C]: centred over the channels, of length 1."""
    x = output.amax((2, 3)) if output.dim() == 4 else output.flatten(1)
    x = x - x.mean(1, keepdim=True)
    length: Tensor = x.norm(dim=1, keepdim=True)
    return x / (1e-8 + length)


def head_input(output: Tensor) -> Tensor:
    """What the prediction head sees, [B, features]: a picture in about half its height and width."""
    if output.dim() == 4:
        output = F.adaptive_avg_pool2d(output, max(1, (output.shape[-1] - 3) // 2 + 1))
    return output.flatten(1)
