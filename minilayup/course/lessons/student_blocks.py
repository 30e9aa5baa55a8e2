"""The check for exercise 12.2, in which the student implements block-local learning."""

import copy
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ...host.process_state import preserve_torch_state, seeded
from ..resources import small_task
from .checking import Problem, apply_gradients, expects, flatten, in_case, project, require_function

Learn = Callable[[Sequence[nn.Module], Sequence[nn.Linear], Tensor, Tensor], Any]

# Settings of the demonstration run after a correct answer, which takes about a second.
BATCHES = 300
BATCH_SIZE = 64
LR = 0.1

# The layer widths and the batch size of each test case. The cases have no size in common.
CASES = (((6, 9, 8, 4), 23), ((7, 12, 11, 13, 10, 3), 14))

ERROR_HINTS = {
    "second time": (
        "A backward pass reaches a graph that an earlier one has freed. Each stage needs its own autograd graph, with "
        "one backward pass through it. A second pass can come from the same stage's loss, or from a later stage whose "
        "input is still attached to this graph."
    ),
    "does not require grad": (
        "A loss does not depend on any parameter, so it has no gradient. The local logits must stay connected to the "
        "stage's parameters in the autograd graph."
    ),
}


class BlockNet:
    """A sequence of stages (blocks). Each but the last has a feedback layer that maps its output to local logits.

    Args:
        widths: The input width, followed by the output width of each stage. The last is the number of classes.
    """

    def __init__(self, *widths: int) -> None:
        # After a ReLU, an answer that applies another ReLU to a stage's output would go unnoticed.
        inner = [nn.Sequential(nn.Linear(a, b), nn.GELU()) for a, b in pairwise(widths[:-1])]
        self.blocks: list[nn.Module] = [*inner, nn.Linear(widths[-2], widths[-1])]
        self.feedback = [nn.Linear(widths[-1], features, bias=False) for features in widths[1:-1]]

    def weights(self, first: int = 0) -> list[nn.Parameter]:
        """Return the parameters of the stages and feedback layers from index ``first`` onward."""
        return [p for layer in (*self.blocks[first:], *self.feedback[first:]) for p in layer.parameters()]

    def with_gradients(self, learn: Learn, x: Tensor, y: Tensor) -> BlockNet:
        """Return a copy of the network with the gradients that ``learn`` computes for the batch (x, y)."""
        trial = copy.deepcopy(self)
        learn(list(trial.blocks), list(trial.feedback), x.clone(), y.clone())
        return trial


def _flat_gradients(layers: Sequence[nn.Module]) -> list[Tensor]:
    """Return one flattened gradient per layer, with zeros for parameters that have no gradient."""
    return [flatten(torch.zeros_like(p) if p.grad is None else p.grad for p in layer.parameters()) for layer in layers]


def _learn_correctly(blocks: Sequence[nn.Module], feedback: Sequence[nn.Linear], x: Tensor, y: Tensor) -> None:
    """Compute the reference gradients of block-local learning."""
    for block, layer in zip(blocks, feedback):
        output = block(x)
        F.cross_entropy(output @ layer.weight, y).backward()
        x = output.detach()  # No graph connects the stages.
    F.cross_entropy(blocks[-1](x), y).backward()


def _learn_by_imitation(blocks: Sequence[nn.Module], feedback: Sequence[nn.Linear], x: Tensor, y: Tensor) -> None:
    """Reproduce a common mistake: train each feedback layer to predict its stage's output from the label."""
    for block, layer in zip(blocks, feedback):
        x = block(x).detach()
        F.mse_loss(layer(F.one_hot(y, layer.in_features).float()), x).backward()


@expects("the gradient of each local loss in its own stage and feedback layer, and unchanged weights", ERROR_HINTS)
def check_block_learning(answer: Any) -> str:
    """Check exercise 12.2, in which the student implements block-local learning.

    The answer is a function ``(stages, feedback, x, y)``. It passes if it changes no weights and leaves the gradient of
    each stage's local loss in the ``.grad`` of that stage and its feedback layer.
    """
    require_function(answer)

    with preserve_torch_state():
        torch.set_num_threads(1)  # Matrices this small are slower on several cores.
        for widths, samples in CASES:
            with seeded(3), in_case(f"with {len(widths) - 1} stages and {samples} samples"):
                net = BlockNet(*widths)
                _diagnose(answer, net, torch.randn(samples, widths[0]), torch.randint(widths[-1], (samples,)))
        return f"all gradients are correct. {_compare_with_backprop(answer)}"


def _diagnose(learn: Learn, net: BlockNet, x: Tensor, y: Tensor) -> None:
    """Raise `Problem` for the first error in a student's gradients."""
    actual = net.with_gradients(learn, x, y)
    if not all(map(torch.equal, actual.weights(), net.weights())):
        raise Problem("the weights have changed", "Only compute the gradients. The caller takes the optimizer step.")

    block_grads = _flat_gradients(actual.blocks)
    feedback_grads = _flat_gradients(actual.feedback)
    if not flatten(block_grads + feedback_grads).isfinite().all():
        raise Problem(
            "a gradient is NaN or infinite", "Print each stage's logits and loss to find the first such value."
        )

    for k in range(len(block_grads) - 1):
        perturbed = copy.deepcopy(net)
        for weight in perturbed.weights(k + 1):
            weight.data.mul_(-0.7)
        perturbed_grads = _flat_gradients(perturbed.with_gradients(learn, x, y).blocks)
        if not torch.allclose(perturbed_grads[k], block_grads[k], rtol=1e-3, atol=1e-6):
            hint = f"The gradient of stages[{k}] depends on later stages' weights. Which input is not detached?"
            raise Problem("a gradient crosses a stage boundary", hint)

    imitation_grads = _flat_gradients(net.with_gradients(_learn_by_imitation, x, y).feedback)
    if all(map(_scale_factor, feedback_grads, imitation_grads)):
        hint = "They must classify the output: output @ feedback[k].weight gives logits. Which loss takes logits?"
        raise Problem("the feedback layers are trained to reproduce the stages' outputs", hint)

    reference = net.with_gradients(_learn_correctly, x, y)
    _compare_gradients("stages", block_grads, reference.blocks)
    _compare_gradients("feedback", feedback_grads, reference.feedback)


def _compare_gradients(label: str, grads: list[Tensor], reference: Sequence[nn.Module]) -> None:
    """Raise `Problem` for the first gradient that differs from the reference."""
    for k, (grad, correct) in enumerate(zip(grads, _flat_gradients(reference))):
        if torch.allclose(grad, correct, rtol=1e-3, atol=1e-6):
            continue
        if not grad.any():
            hint = (
                "Its .grad is None or zero when your function returns. Follow the path from that stage's loss to "
                "these parameters: does a backward pass reach them, and does its result stay in .grad?"
            )
            raise Problem(f"{label}[{k}] has no gradient", hint)
        if factor := _scale_factor(grad, correct):
            hint = "Its direction is correct. Does this factor match the number of samples, stages or backward passes?"
            raise Problem(f"the gradient of {label}[{k}] is {factor:.4g} times the correct one", hint)
        hint = "It differs from the gradient of the mean cross-entropy between that stage's logits and the labels."
        raise Problem(f"the gradient of {label}[{k}] points in the wrong direction", hint)


def _scale_factor(vector: Tensor, reference: Tensor) -> float:
    """Return c such that ``vector ≈ c * reference``, or 0 if the vectors are not collinear."""
    factor = project(vector, reference)
    tolerance = 1e-4 * float(vector.abs().max())
    return factor if torch.allclose(vector, factor * reference, rtol=1e-3, atol=tolerance) else 0.0


def _compare_with_backprop(learn: Learn) -> str:
    """Train a small network with a student's function and with backpropagation, and describe both accuracies."""

    def backpropagation(blocks: Sequence[nn.Module], feedback: Sequence[nn.Linear], x: Tensor, y: Tensor) -> None:
        F.cross_entropy(nn.Sequential(*blocks)(x), y).backward()

    task = small_task()
    scores = []
    with seeded(0):
        initial = BlockNet(784, 64, 64, 10)
        order = torch.randint(len(task.train), (BATCHES, BATCH_SIZE))

    test_x, test_y = task.test.batch(torch.arange(len(task.test)))
    for compute_gradients in (learn, backpropagation):
        net = copy.deepcopy(initial)
        for indices in order:
            x, y = task.train.batch(indices)
            compute_gradients(net.blocks, net.feedback, x.flatten(1), y)
            apply_gradients(net.weights(), LR)
        with torch.no_grad():
            logits = nn.Sequential(*net.blocks)(test_x.flatten(1))
        scores.append(float((logits.argmax(dim=1) == test_y).float().mean()))
    return (
        f"After {BATCHES} batches of Fashion-MNIST, a three-stage network has {scores[0]:.0%} test accuracy with your "
        f"function and {scores[1]:.0%} with backpropagation"
    )
