"""A backward pass split into an input-gradient pass and a weight-gradient pass.

The previous pipeline stage waits only for the input gradient, so the weight gradients can be deferred. These are the B
and W passes of zero-bubble pipelines (Qi, Wan, Huang and Lin 2024, arXiv 2401.10241).
"""

from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.autograd.graph import GradientEdge, get_gradient_edge

from ...weights.hooks import graph_nodes, mark_own_hook


class SplitPoint(NamedTuple):
    """A point in the autograd graph at which the weight-gradient pass starts.

    Attributes:
        edge: The graph edge of a module's output.
        parameters: The parameters whose gradients are computed from that edge.
    """

    edge: GradientEdge
    parameters: list[nn.Parameter]


class SplitPointRecorder:
    """Forward hooks that record a `SplitPoint` at the output of each trainable module in a block.

    The input-gradient pass saves the gradient at each point, and the weight-gradient pass continues from there. Work is
    repeated only inside modules that contain several layers, such as a transformer block.
    """

    def __init__(self, block: nn.Sequential) -> None:
        self._points: list[SplitPoint] = []
        # If a module's output is not a tensor, its parameters are attached to the next split point.
        self._unassigned: list[nn.Parameter] = []
        for module in dict.fromkeys(block):
            module.register_forward_hook(mark_own_hook(self._on_forward))

    def _on_forward(self, module: nn.Module, inputs: Any, output: Any) -> None:
        self._unassigned += [parameter for parameter in module.parameters() if parameter.requires_grad]
        if not (self._unassigned and isinstance(output, Tensor) and output.requires_grad):
            return

        # If a parameter is reused, merge all points since its first use into this one.
        parameters = set(self._unassigned)
        while any(parameters.intersection(point.parameters) for point in self._points):
            self._unassigned += self._points.pop().parameters

        # Keep the edge rather than the tensor, which after an in-place ReLU would refer to the ReLU's output.
        self._points.append(SplitPoint(get_gradient_edge(output), list(dict.fromkeys(self._unassigned))))
        self._unassigned = []

    def take(self) -> list[SplitPoint]:
        """Return and clear the `SplitPoint` objects of the last forward pass."""
        points = self._points
        self._points = []
        return points


class WeightGradientPass:
    """The deferred half of a split backward pass. `View.backward` accepts it in place of a loss."""

    def __init__(self, points: list[SplitPoint], gradients: Sequence[Tensor]) -> None:
        self._remaining = list(zip(points, gradients))

    def backward(self) -> None:
        """Compute the weight gradients, starting with the last layer."""
        while self._remaining:
            point, gradient = self._remaining.pop()
            torch.autograd.backward(point.edge, gradient, inputs=point.parameters)


def _replace_gradient(index: int, gradient: Tensor, gradients: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
    return (*gradients[:index], gradient, *gradients[index + 1 :])


def is_splittable(loss: Tensor) -> bool:
    """Return whether no node of a loss's graph always computes its input and weight gradients together."""
    nodes = graph_nodes(loss)
    return not any(node.name() in ("CompiledFunctionBackward", "CheckpointFunctionBackward") for node in nodes)


def backward_to_input(
    output: Tensor, gradient: Tensor | None, x: Tensor, points: list[SplitPoint]
) -> WeightGradientPass:
    """Compute a block's input gradient, and return the pass that computes its weight gradients later.

    Args:
        output: The block's output, or the loss for the last block.
        gradient: Gradient with respect to ``output``, or None if ``output`` is the loss.
        x: The block's input. If it requires a gradient, the result is stored in ``x.grad``.
        points: The split points recorded during the forward pass.
    """
    edges = [point.edge for point in points]
    if x.requires_grad:
        edges.insert(0, get_gradient_edge(x))

    gradients = list(torch.autograd.grad(output, edges, gradient, retain_graph=True))
    if x.requires_grad:
        x.grad = gradients.pop(0)
    elif edges:
        # autograd.grad() returns a gradient from before the tensor's hooks, except at the node where the pass ends.
        # The weight-gradient pass calls the hooks again, which must not change that gradient twice.
        edges[0].node.register_prehook(partial(_replace_gradient, edges[0].output_nr, gradients[0]))
    return WeightGradientPass(points, gradients)
