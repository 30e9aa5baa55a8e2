"""Exercise 12.2: the reader writes block-local learning, and small blocks learn with it."""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ...runtime.engines.process_state import seeded
from ...threads import as_before
from ..exercise import Verdict
from ..stored import small_task

Learn = Callable[[Sequence[nn.Module], Sequence[nn.Linear], Tensor, Tensor], Any]

BATCHES, ROWS, RATE = 300, 64, 0.1  # of the training at the end, which takes about a second

GRAPHS = {  # what torch says: what that means here, and what to look at
    "second time": (
        "a gradient flows back into the block before",
        "Where should the graph of a block begin? Look at what the block is given as its input.",
    ),
    "does not require grad": (
        "a loss depends on no weight, so nothing can learn from it",
        "What is detached there? The output that is compared has to lead back to the block's weights.",
    ),
}


class Net:
    """Blocks that follow one another, and a feedback layer for each but the last.

    Args:
        widths: of the input, and of each block's output; the last one counts the labels.
    """

    def __init__(self, *widths: int) -> None:
        inner = [nn.Sequential(nn.Linear(a, b), nn.ReLU()) for a, b in pairwise(widths[:-1])]
        self.blocks: list[nn.Module] = [*inner, nn.Linear(widths[-2], widths[-1])]
        self.feedback = [nn.Linear(widths[-1], features, bias=False) for features in widths[1:-1]]

    def weights(self, first: int = 0) -> list[nn.Parameter]:
        """All weights, or those of the blocks from this one on and of their feedback layers."""
        return [p for layer in (*self.blocks[first:], *self.feedback[first:]) for p in layer.parameters()]

    def after(self, learn: Learn, x: Tensor, y: Tensor) -> Net:
        """A copy of this net with the gradients that ``learn`` leaves there."""
        trial = copy.deepcopy(self)
        learn(list(trial.blocks), list(trial.feedback), x.clone(), y.clone())
        return trial


def _gradients(layers: Sequence[nn.Module]) -> list[Tensor]:
    """Of each layer one vector; zeros where there is none."""
    own = [[torch.zeros_like(p) if p.grad is None else p.grad for p in layer.parameters()] for layer in layers]
    return [torch.cat([grad.flatten() for grad in grads]) for grads in own]


def _right(blocks: Sequence[nn.Module], feedback: Sequence[nn.Linear], x: Tensor, y: Tensor) -> None:
    inputs = [x]
    with torch.no_grad():
        for block in blocks[:-1]:
            inputs.append(block(inputs[-1]))
    outputs = [block(own) for block, own in zip(blocks, inputs)]  # no graph leads from one block to another
    logits = [F.linear(output, layer.weight.T) for output, layer in zip(outputs, feedback)]
    torch.stack([F.cross_entropy(own, y) for own in (*logits, outputs[-1])]).sum().backward()


def _imitating(blocks: Sequence[nn.Module], feedback: Sequence[nn.Linear], x: Tensor, y: Tensor) -> None:
    """Each feedback layer learns to make of a label what its block's output is."""
    for block, layer in zip(blocks, feedback):
        x = block(x).detach()
        F.mse_loss(layer(F.one_hot(y, layer.in_features).float()), x).backward()


def learnt(answer: Any) -> Verdict:
    """A function (blocks, feedback, x, y) that leaves in each ``.grad`` what a block learns by itself."""
    asked = "in each block and each feedback layer the gradient of that block's own loss, and no weight written"
    if not callable(answer):
        return Verdict(False, asked, f"{answer!r}, which is no function", "Give the function itself, without ().")
    with seeded(3):
        net, x, y = Net(6, 9, 8, 4), torch.randn(24, 6), torch.arange(24) % 4
    with as_before():
        torch.set_num_threads(1)  # such small products are slower on several cores
        try:
            yours, hint = _amiss(answer, net, x, y)
        except RuntimeError as error:
            for words, (yours, hint) in GRAPHS.items():
                if words in str(error):
                    return Verdict(False, asked, yours, hint)
            raise
        if yours:
            return Verdict(False, asked, yours, hint)
        return Verdict(True, asked, f"all gradients are right. {_trained(answer)}")


def _amiss(learn: Learn, net: Net, x: Tensor, y: Tensor) -> tuple[str, str]:
    """What is wrong with the gradients, and a hint; two empty texts if nothing is."""
    found = net.after(learn, x, y)
    if not all(map(torch.equal, found.weights(), net.weights())):
        return "weights are written", "Only leave the gradients in .grad. Whoever calls the function takes the step."
    blocks, beside = _gradients(found.blocks), _gradients(found.feedback)
    learns, told = [bool(own.any()) for own in blocks], [bool(own.any()) for own in beside]
    if not any(learns + told):
        return "no weight has a gradient", "Each block needs a loss. Which call makes gradients of a loss?"
    if not learns[-1]:
        return "the last block learns nothing", "Its outputs are the logits, and it needs no feedback layer."
    if not any(learns[:-1] + told):
        return "only the last block learns", "The others need a loss, too. What can they compare their outputs with?"
    if not all(learns):
        hint = "Is its output detached before the loss? Then the gradient cannot come back to the block."
        return f"block {learns.index(False) + 1} learns nothing", hint
    for k in range(len(blocks) - 1):
        other = copy.deepcopy(net)
        for weight in other.weights(k + 1):
            weight.data.mul_(-0.7)
        if not torch.allclose(_gradients(other.after(learn, x, y).blocks)[k], blocks[k], rtol=1e-3, atol=1e-6):
            hint = f"Other weights after block {k + 1} change its gradient. Which block's input is not detached?"
            return "a gradient passes from one block into the one before", hint
    if not all(told):
        hint = "The feedback weights are part of the loss, and learn from it, too. Are they detached?"
        return f"feedback layer {told.index(False) + 1} learns nothing", hint
    if all(_factor(own, other) for own, other in zip(beside, _gradients(net.after(_imitating, x, y).feedback))):
        hint = "They should tell labels apart: output @ feedback[k].weight are logits. Which loss has logits?"
        return "the feedback layers learn to imitate the outputs", hint
    right = net.after(_right, x, y)
    return _other("block", blocks, right.blocks) or _other("feedback layer", beside, right.feedback) or ("", "")


def _other(kind: str, found: list[Tensor], right: Sequence[nn.Module]) -> tuple[str, str] | None:
    """What is wrong with the first gradient that is not the right one, and a hint."""
    for k, (own, true) in enumerate(zip(found, _gradients(right))):
        if torch.allclose(own, true, rtol=1e-3, atol=1e-6):
            continue
        if factor := _factor(own, true):
            hint = "backward() adds to .grad: is it called twice for one loss? And a loss is the mean over the rows."
            return f"the gradient of {kind} {k + 1} is {factor:.3g} times what it should be", hint
        hint = "Its loss is the cross-entropy of its own logits with the labels. What else is in yours?"
        return f"the gradient of {kind} {k + 1} is another one", hint
    return None


def _factor(one: Tensor, other: Tensor) -> float:
    """How many times the other vector one is; 0 if they do not lie in one line."""
    factor = float(one @ other / (other @ other))
    return factor if torch.allclose(one, factor * other, rtol=1e-3, atol=1e-4 * float(one.abs().max())) else 0.0


def _trained(learn: Learn) -> str:
    """How good a small network gets with it, and with backpropagation."""

    def backpropagation(blocks: Sequence[nn.Module], feedback: Sequence[nn.Linear], x: Tensor, y: Tensor) -> None:
        F.cross_entropy(nn.Sequential(*blocks)(x), y).backward()

    task, scores = small_task(), []
    with seeded(0):
        start, order = Net(784, 64, 64, 10), torch.randint(len(task.train), (BATCHES, ROWS))
    test_x, test_y = task.test.batch(torch.arange(len(task.test)))
    for how in (learn, backpropagation):
        net = copy.deepcopy(start)
        for rows in order:
            x, y = task.train.batch(rows)
            how(net.blocks, net.feedback, x.flatten(1), y)
            for weight in net.weights():
                if weight.grad is not None:
                    weight.data.sub_(weight.grad, alpha=RATE)
                    weight.grad = None
        with torch.no_grad():
            logits = nn.Sequential(*net.blocks)(test_x.flatten(1))
        scores.append(float((logits.argmax(dim=1) == test_y).float().mean()))
    return (
        f"Three blocks that learn so name {scores[0]:.0%} of Fashion-MNIST's test pictures after {BATCHES} batches, "
        f"those with backpropagation {scores[1]:.0%}"
    )
