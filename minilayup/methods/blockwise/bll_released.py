"""Block-local learning as implemented in the authors' released code, including its quirks."""

from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ...rules import SGD
from ...runtime.run import Run
from ...runtime.scheduling.budget import Batch
from .auxiliary import AuxiliaryNetwork
from .chain import Chain
from .labels import one_hot
from .local import Teacher

QUIRKS = {
    "heads": "The prediction heads are never trained, because their gradients are cleared before the optimizer step.",
    "sign": "The similarity to the feedback is minimized, whereas the derivation maximizes it.",
    "scale": "The similarity is summed over the batch but divided by the squared batch size, so it has little effect.",
}


def make_released_teacher(run: Run, line: Chain, k: int, classes: int, repaired: Sequence[str]) -> Teacher:
    """Create the function that computes a block's local gradient as the BLL authors' code does.

    The source is github.com/CeFKZP/congenial-octo-tribble, commit e3377a95. Each block boundary has a linear prediction
    head P and a linear map G from the label to one value per channel. G is regressed onto each class's mean features.
    With features x from `normalize_features`, the block's loss is::

        0.7 * mean over pairs of (x_i . x_j)^2  +  0.25 * similarity of x and G y  +  0.5 * cross-entropy of P

    We omit the denoising loss, which has weight 0 in that code. The last block uses the task's loss, without that
    code's factor of 0.43 and label smoothing.

    Args:
        run: The current run.
        line: The chain of blocks.
        k: Index of the block.
        classes: Number of classes.
        repaired: Keys of the `QUIRKS` to fix.
    """
    example = line.outputs[k]
    channels = normalize_features(example).shape[1]
    head_features = head_input(example).shape[1]
    feedback_optimizer = SGD(lr=0.9, momentum=0.01, weight_decay=0.01)
    feedback = AuxiliaryNetwork(
        run, 2 * k, lambda: nn.Linear(classes, channels, bias=False), feedback_optimizer, block=k
    )
    head = AuxiliaryNetwork(run, 2 * k + 1, lambda: nn.Linear(head_features, classes, bias=False), block=k)
    all_labels = torch.eye(classes).to(run.device(k))
    sign = -1 if "sign" in repaired else 1

    def compute_gradient(batch: Batch, output: Tensor) -> Tensor:
        batch_size = len(output)
        y = one_hot(batch, classes)
        x = normalize_features(output.requires_grad_())

        pairs = (x @ x.T).square().clamp(max=1)
        correlation = (pairs.sum() - pairs.diagonal().sum()) / batch_size**2
        divisor = batch_size if "scale" in repaired else batch_size**2
        similarity = sign * (x * feedback(y).detach()).sum() / divisor
        prediction = F.cross_entropy(head(head_input(output)), y, label_smoothing=0.1)
        block_loss = 0.7 * correlation + 0.25 * similarity + 0.5 * prediction
        block_loss.backward()

        class_means = y.T @ x.detach() / y.sum(0).clamp(min=1).unsqueeze(1)  # Zero for classes not in the batch.
        feedback_loss = (feedback(all_labels) - class_means).square().sum() / 2
        feedback_loss.backward()
        feedback.step(batch)

        if "heads" in repaired:
            head.step(batch)
        head.module.zero_grad()
        assert output.grad is not None
        return output.grad

    return compute_gradient


def normalize_features(output: Tensor) -> Tensor:
    """Max-pool a block's output to [batch, channels], then center each sample and scale it to unit norm."""
    x = output.amax((2, 3)) if output.dim() == 4 else output.flatten(1)
    x = x - x.mean(1, keepdim=True)
    norm: Tensor = x.norm(dim=1, keepdim=True)
    return x / (1e-8 + norm)


def head_input(output: Tensor) -> Tensor:
    """Return the prediction head's input, of shape [batch, features]. Feature maps are pooled to about half size."""
    if output.dim() == 4:
        output = F.adaptive_avg_pool2d(output, max(1, (output.shape[-1] - 3) // 2 + 1))
    return output.flatten(1)
