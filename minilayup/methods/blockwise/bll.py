"""Block-local learning: each block compares what it says about the input with what a feedback network says about the
target."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ...budget import Batch
from ...errors import ArgumentError, choose
from ...run import Run
from .auxiliary import Beside
from .bll_released import QUIRKS, released
from .chain import Line
from .labels import count_classes, labels
from .local import Local, Teacher

# The mean of z, given the natural parameters a of its distribution.
MEANS: dict[str, Callable[[Tensor], Tensor]] = {
    "gaussian": lambda a: a,  # of variance 1
    "bernoulli": torch.sigmoid,  # each feature is on or off
    "categorical": lambda a: torch.softmax(a, dim=1),  # one feature is on
}


def kl_gradient(distribution: str, a: Tensor, b: Tensor) -> Tensor:
    """Of KL(posterior || alpha) by a, [B, features], where the message b moves a to the posterior, held fixed."""
    if distribution == "gaussian":
        return -b  # exactly, where a - (a + b) is not
    mean = MEANS[distribution]
    return mean(a) - mean(a + b)


@dataclass(frozen=True)
class BLL(Local):
    """Block-local learning (Kappel, Nazeer, Fokam, Mayr and Subramoney, arXiv 2305.14974).

    **The paper's**, as far as its abstracts and reviews say it: a block's output holds the parameters a of a
    distribution over a latent z (the forward message alpha); a feedback network with weights of its own carries the
    target back (the backward message ``beta = q(y | z)``); both make the posterior, by Bayes; a local loss in each
    block measures how far alpha is from it.  Gradients stay inside the blocks.
    **The authors' code's**: ``feedback="released"``, see `minilayup.methods.blockwise.bll_released`.
    **Our reconstruction**, since the equations were not available: everything else.  The feedback network gives each
    label y a vector ``b_y`` as long as a block has features, and learns to make ``q(y | z) = softmax_y(b_y . z)``
    right.  The block learns from ``KL(posterior || alpha)`` with the posterior held fixed; its gradient is
    ``mean(a) - mean(a + d log q / dz)``.

    The backward pass of a block uses its newest weights and its own activations.  Where "gaussian" and "direct" meet,
    this is greedy learning with a linear classifier, see `Greedy`.

    Args:
        distribution: of z: "gaussian", "bernoulli" or "categorical".
        feedback: "chained": from the label down, each block's vectors are made from those of the block above; "direct":
            from the label alone; "released": what the authors' code does, which is direct and knows no distribution.
        repaired: quirks of the released code that are to be mended: "heads", "sign", "scale".
    """

    distribution: str = "gaussian"
    feedback: str = "chained"
    repaired: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        super().__post_init__()
        choose("distribution", self.distribution, MEANS)
        choose("feedback", self.feedback, ("chained", "direct", "released"))
        if not isinstance(self.repaired, tuple):
            raise ArgumentError(f"repaired={self.repaired!r} is not allowed: it must be a tuple, such as ('sign',).")
        for quirk in self.repaired:
            choose("repaired", quirk, QUIRKS)
        if self.feedback == "released" and self.distribution != "gaussian":
            raise ArgumentError(f"distribution={self.distribution!r}: the released code has none; leave it out")
        if self.feedback != "released" and self.repaired:
            raise ArgumentError(f"repaired={self.repaired}: these are quirks of feedback='released' alone")

    def teachers(self, run: Run, line: Line) -> list[Teacher]:
        classes = count_classes(run, line.outputs[-1])
        if self.feedback == "released":
            return [released(run, line, k, classes, self.repaired) for k in range(self.blocks - 1)]
        features = [pooled(output).shape[1] for output in line.outputs[:-1]]
        vectors = [run.memory.zeros((count, classes)) for count in features]  # for each block a column for each label
        mean = MEANS[self.distribution]

        def teacher(k: int) -> Teacher:
            chained = self.feedback == "chained" and k + 1 < len(features)
            above = vectors[k + 1] if chained else torch.eye(classes)
            layer = Beside(run, k, lambda: feedback_layer(len(above), features[k]))
            if run.memory.fresh:
                vectors[k].copy_(layer.weight.detach() @ above)

            def gradient(batch: Batch, output: Tensor) -> Tensor:
                rows = len(output)
                a = pooled(output.requires_grad_())
                z = mean(a.detach()).requires_grad_()
                b = layer.weight @ above.clone()  # as they are now: the block above may be about to write them
                F.cross_entropy(z @ b, labels(batch)).backward()  # -log q(y | z)
                assert z.grad is not None
                a.backward(kl_gradient(self.distribution, a.detach(), -rows * z.grad) / rows)
                layer.step(batch)
                vectors[k].copy_(b.detach())
                assert output.grad is not None
                return output.grad

            return gradient

        return [teacher(k) for k in reversed(range(len(features)))][::-1]  # the label's end of the chain first


def pooled(output: Tensor, side: int = 4) -> Tensor:
    """A block's features, [B, features]: of a picture the mean of each channel in side x side places."""
    small = F.adaptive_avg_pool2d(output, side) if output.dim() == 4 and output.shape[-1] > side else output
    return small.flatten(1)


def feedback_layer(above: int, features: int) -> nn.Module:
    """Linear; what it makes of a vector is about as long as that, however many features there are."""
    layer = nn.Linear(above, features, bias=False)
    nn.init.uniform_(layer.weight, -(features**-0.5), features**-0.5)
    return layer
