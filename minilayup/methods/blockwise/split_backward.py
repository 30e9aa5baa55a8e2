"""A backward pass in two halves: the gradient of the input, which the stage below waits for, and later those of the
weights, for which nobody waits."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import GradientEdge, get_gradient_edge

Outputs = list[tuple[GradientEdge, list[nn.Parameter]]]


class Halves:
    """Zero bubble's B and W (Qi, Wan, Huang and Lin 2024, arXiv 2401.10241), for the modules of a block.

    During a forward pass it notes where the output of each module with weights enters autograd's graph.  The first half
    ends there; the second goes from there to the weights.  It computes nothing again but inside of a module that has
    several layers, such as a block of a GPT.
    """

    def __init__(self, block: nn.Sequential) -> None:
        self._outputs: Outputs = []
        self._waiting: list[nn.Parameter] = []  # of modules whose output is no tensor: the next one's leads there, too
        for module in dict.fromkeys(block):
            module.register_forward_hook(self._note)

    def _note(self, module: nn.Module, inputs: Any, output: Any) -> None:
        self._waiting += [p for p in module.parameters() if p.requires_grad]
        if self._waiting and isinstance(output, Tensor) and output.requires_grad:
            new = {id(p) for p in self._waiting}
            while any(id(p) in new for _, own in self._outputs for p in own):  # used twice: all between goes with them
                self._waiting += self._outputs.pop()[1]
            # Not the tensor itself: an in-place ReLU makes it stand for its own output.
            self._outputs.append((get_gradient_edge(output), list(dict.fromkeys(self._waiting))))
            self._waiting = []

    def take(self) -> Outputs:
        """What the last forward pass has noted."""
        outputs, self._outputs = self._outputs, []
        return outputs


class Weights:
    """The second half, as something that has a ``backward()``."""

    def __init__(self, outputs: Outputs, gradients: Sequence[Tensor]) -> None:
        self._left = list(zip(outputs, gradients))

    def backward(self) -> None:
        """Compute the weights' gradients, the last layer's first."""
        while self._left:
            (edge, own), arrived = self._left.pop()
            torch.autograd.backward(edge, arrived, inputs=own)


def first_half(output: Tensor, gradient: Tensor | None, x: Tensor, outputs: Outputs) -> Weights:
    """Put the gradient of the input into ``x.grad``, if it needs one.  Returns what is left to compute."""
    edges = [edge for edge, _ in outputs]
    if x.requires_grad:
        edges.insert(0, get_gradient_edge(x))
    found = torch.autograd.grad(output, edges, gradient, retain_graph=True)
    if x.requires_grad:
        x.grad, found = found[0], found[1:]
    return Weights(outputs, found)
