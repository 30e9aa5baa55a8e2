"""Feedback alignment: the backward pass goes through fixed random weights instead of the transposed ones."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ...errors import choose
from ...run import Run
from ...threads import Program
from ..base import Method
from .auxiliary import fixed


@dataclass(frozen=True)
class FeedbackAlignment(Method):
    """``dL/dx = dL/dy B`` for a layer ``y = x W^T`` (Lillicrap, Cownden, Tweed and Akerman 2016, arXiv 1411.0247).

    Nothing but the transport of the weights is gone: the backward pass still waits for the whole forward pass, and each
    layer for the one above.  It uses the forward pass's weights and activations, and ``B`` in linear layers and
    convolutions; through all else, such as torch's own attention, the gradient goes as ever.

    Args:
        feedback: what B is.  "random": fixed, drawn from the layer's initial weights; "sign": as random, with the signs
            that W has (Liao, Leibo and Poggio 2016, arXiv 1510.05067); "transpose": W itself, which is
            backpropagation.
    """

    feedback: str = "random"

    def __post_init__(self) -> None:
        choose("feedback", self.feedback, ("random", "sign", "transpose"))

    def programs(self, run: Run) -> list[Program]:
        x = run.replica()
        drawn = {
            name: fixed(run, index, partial(shuffled, layer.weight.detach()))
            for index, (name, layer) in enumerate(run.model.named_modules())
            if isinstance(layer, (nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d))
        }

        def worker() -> None:
            view = run.view(x, run.write, "block")
            for name, B in drawn.items():
                layer = view.module.get_submodule(name)
                layer.forward = partial(self.aligned, layer, B)
            for batch in run.batches(0):
                loss = view.forward(batch)
                view.backward(loss)

        return [Program(0, worker)]

    def aligned(self, layer: Any, B: Tensor, x: Tensor) -> Tensor:
        """The layer's output; its gradient goes to the layer's weights as ever, and to ``x`` through B."""
        y: Tensor = type(layer).forward(layer, x.detach())  # the layer's own `forward` is this function
        if not x.requires_grad:
            return y
        if self.feedback != "random":
            W = layer.weight.detach()
            B = W if self.feedback == "transpose" else B.abs() * W.sign()
        path: Tensor = F.linear(x, B) if isinstance(layer, nn.Linear) else layer._conv_forward(x, B, None)
        return y + (path - path.detach())  # adds zeros, and a way for the gradient


def shuffled(weights: Tensor) -> Tensor:
    """The same numbers in another order."""
    mixed: Tensor = weights.flatten()[torch.randperm(weights.numel())].view_as(weights)
    return mixed
