"""Feedback alignment: the backward pass uses fixed random weights instead of the transposed forward weights."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ...errors import choose
from ...runtime.method import Method
from ...runtime.run import Run
from ...runtime.scheduling.threads import Program
from .auxiliary import create_fixed_weights


@dataclass(frozen=True)
class FeedbackAlignment(Method):
    """Feedback alignment (Lillicrap, Cownden, Tweed and Akerman 2016, arXiv 1411.0247).

    As in the paper, a layer ``y = x W^T`` propagates ``dL/dx = dL/dy B``, with a feedback matrix B in place of W. This
    removes only weight transport: the backward pass still waits for the whole forward pass, and each layer waits for
    the next one. It uses the weights and activations of the forward pass.

    This implementation applies B in linear layers and convolutions. All other modules, such as PyTorch's built-in
    attention, use ordinary backpropagation.

    Args:
        feedback: Choice of B. "random" is a fixed permutation of the layer's initial weights. "sign" has the same
            magnitudes with the current signs of W (Liao, Leibo and Poggio 2016, arXiv 1510.05067). "transpose" is W
            itself, which gives backpropagation.
    """

    feedback: str = "random"

    def __post_init__(self) -> None:
        choose("feedback", self.feedback, ("random", "sign", "transpose"))

    def programs(self, run: Run) -> list[Program]:
        replica = run.replica()
        feedback_weights = {
            name: create_fixed_weights(run, index, partial(shuffle_elements, layer.weight.detach()))
            for index, (name, layer) in enumerate(run.model.named_modules())
            if isinstance(layer, (nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d))
        }

        def worker() -> None:
            view = run.view(replica, run.write, update="block")
            for name, B in feedback_weights.items():
                layer = view.module.get_submodule(name)
                layer.forward = self._make_forward(layer, B)

            for batch in run.batches(0):
                loss = view.forward(batch)
                view.backward(loss)

        return [Program(0, worker)]

    def _make_forward(self, layer: nn.Module, B: Tensor) -> Callable[[Tensor], Tensor]:
        return lambda x: self.aligned(layer, B, x)  # torch.compile would recompile for every functools.partial.

    def aligned(self, layer: Any, B: Tensor, x: Tensor) -> Tensor:
        """Compute ``layer(x)`` so that the input gradient uses the feedback weights ``B`` instead of the layer's."""
        y: Tensor = type(layer).forward(layer, x.detach())  # `layer.forward` is patched to call this method.
        if not x.requires_grad:
            return y

        if self.feedback != "random":
            W = layer.weight.detach()
            B = W if self.feedback == "transpose" else B.abs() * W.sign()
        surrogate: Tensor = F.linear(x, B) if isinstance(layer, nn.Linear) else layer._conv_forward(x, B, None)
        return y + (surrogate - surrogate.detach())  # Adds zero to the output, but routes the gradient through B.


def shuffle_elements(weights: Tensor) -> Tensor:
    """Return a copy of a tensor with its elements randomly permuted."""
    permuted: Tensor = weights.flatten()[torch.randperm(weights.numel())].view_as(weights)
    return permuted
