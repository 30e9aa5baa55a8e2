"""Block-local learning: each model block compares its output with a feedback network's message about the label."""

from collections.abc import Callable
from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ...errors import ArgumentError, choose
from ...runtime.run import Run
from ...runtime.scheduling.budget import Batch
from .auxiliary import AuxiliaryNetwork
from .bll_released import QUIRKS, make_released_teacher
from .chain import Chain
from .channel import LatestValue
from .labels import count_classes, get_labels
from .local import LocalLearning, Teacher

# The mean of the latent variable z, given the natural parameters a of its distribution.
MEANS: dict[str, Callable[[Tensor], Tensor]] = {
    "gaussian": lambda a: a,  # Unit variance.
    "bernoulli": torch.sigmoid,  # Independent binary features.
    "categorical": lambda a: torch.softmax(a, dim=1),  # Exactly one active feature.
}


def kl_gradient(distribution: str, a: Tensor, b: Tensor) -> Tensor:
    """Return the gradient of KL(posterior || alpha) with respect to ``a``, holding the posterior fixed.

    Args:
        distribution: Family of both distributions: "gaussian", "bernoulli" or "categorical".
        a: Natural parameters of the block's forward message alpha, of shape [batch, features].
        b: Backward message, of the same shape. The posterior has natural parameters ``a + b``.
    """
    if distribution == "gaussian":
        return -b  # Equal to a - (a + b), without the rounding error.
    mean = MEANS[distribution]
    return mean(a) - mean(a + b)


@dataclass(frozen=True)
class BLL(LocalLearning):
    """Block-local learning (Kappel, Nazeer, Fokam, Mayr and Subramoney, arXiv 2305.14974).

    **From the paper**, as far as its abstracts and reviews describe it: a block outputs the parameters a of a
    distribution over a latent variable z (the forward message alpha). A feedback network with separate weights
    propagates the target backward (the backward message ``beta = q(y | z)``). Bayes' rule combines both messages into a
    posterior, and each block's local loss measures how far alpha is from it. No gradient crosses a block boundary.

    **From the authors' code**: ``feedback="released"``. See `minilayup.methods.blockwise.bll_released`.

    **Our reconstruction**, because the paper's equations were not available: everything else. The feedback network maps
    each label y to a vector ``b_y`` with one entry per block feature, and is trained so that
    ``q(y | z) = softmax_y(b_y . z)`` predicts the label. The block minimizes ``KL(posterior || alpha)`` with the
    posterior held fixed, which gives the gradient ``mean(a) - mean(a + d log q / dz)``.

    A block's backward pass uses its latest weights and its own activations. With ``distribution="gaussian"`` and
    ``feedback="direct"``, the method reduces to greedy learning with a linear classifier (see `Greedy`).

    Args:
        blocks: Number of blocks, each with its own thread.
        distribution: Distribution of z: "gaussian", "bernoulli" or "categorical".
        feedback: "chained" computes each block's label vectors from those of the next block. "direct" computes them
            from the label alone. "released" follows the authors' code, which uses direct feedback and no distribution.
        repaired: Quirks of the released code to fix: any of "heads", "sign" and "scale". See `bll_released.QUIRKS`.
    """

    distribution: str = "gaussian"
    feedback: str = "chained"
    repaired: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        super().__post_init__()
        choose("distribution", self.distribution, MEANS)
        choose("feedback", self.feedback, ("chained", "direct", "released"))
        if not isinstance(self.repaired, tuple):
            raise ArgumentError(f"repaired={self.repaired!r} is not a tuple. Pass a tuple of names, such as ('sign',).")
        for quirk in self.repaired:
            choose("repaired", quirk, QUIRKS)

        if self.feedback == "released" and self.distribution != "gaussian":
            raise ArgumentError(
                f"distribution={self.distribution!r} does not apply to feedback='released', which uses no "
                "distribution. Omit the distribution argument."
            )
        if self.feedback != "released" and self.repaired:
            raise ArgumentError(
                f"repaired={self.repaired} does not apply to feedback={self.feedback!r}. "
                "Pass feedback='released', or omit the repaired argument."
            )

    def teachers(self, run: Run, line: Chain) -> list[Teacher]:
        classes = count_classes(run, line.outputs[-1])
        if self.feedback == "released":
            return [make_released_teacher(run, line, k, classes, self.repaired) for k in range(self.blocks - 1)]

        features = [pool_features(output).shape[1] for output in line.outputs[:-1]]
        # Column y holds b_y.
        label_vectors = [LatestValue(run, (count, classes), block=k) for k, count in enumerate(features)]
        mean = MEANS[self.distribution]

        def make_teacher(k: int) -> Teacher:
            is_chained = self.feedback == "chained" and k + 1 < len(features)
            initial_input = (label_vectors[k + 1].value if is_chained else torch.eye(classes)).to(run.device(k))
            feedback = AuxiliaryNetwork(run, k, lambda: feedback_layer(len(initial_input), features[k]), block=k)
            if run.memory.fresh:
                label_vectors[k].value.copy_(feedback.weight.detach() @ initial_input)

            def compute_gradient(batch: Batch, output: Tensor) -> Tensor:
                batch_size = len(output)
                a = pool_features(output.requires_grad_())
                z = mean(a.detach()).requires_grad_()
                b = feedback.weight @ (label_vectors[k + 1].get(batch) if is_chained else initial_input)
                F.cross_entropy(z @ b, get_labels(batch)).backward()  # -log q(y | z)

                assert z.grad is not None
                message = -batch_size * z.grad  # d log q / dz for each sample.
                a.backward(kl_gradient(self.distribution, a.detach(), message) / batch_size)

                feedback.step(batch)
                if self.feedback == "chained" and k > 0:
                    label_vectors[k].put(batch, b.detach())
                assert output.grad is not None
                return output.grad

            return compute_gradient

        # Start at the output, because each block's initial label vectors depend on those of the next block.
        teachers = [make_teacher(k) for k in reversed(range(len(features)))]
        return teachers[::-1]


def pool_features(output: Tensor, side: int = 4) -> Tensor:
    """Flatten a block's output to [batch, features], first average-pooling larger feature maps to side x side."""
    if output.dim() == 4 and output.shape[-1] > side:
        output = F.adaptive_avg_pool2d(output, side)
    return output.flatten(1)


def feedback_layer(above: int, features: int) -> nn.Module:
    """Create a linear map from ``above`` inputs to ``features`` outputs that roughly preserves norms at any width."""
    layer = nn.Linear(above, features, bias=False)
    nn.init.uniform_(layer.weight, -(features**-0.5), features**-0.5)
    return layer
