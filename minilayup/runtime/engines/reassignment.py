"""What a model assigns to itself while it computes, such as ``self.weight.data = ...`` or ``self.mean = ...``.

A view's weights are aliases of the replica's, and its buffers are the replica's own.  Who assigns others cuts that tie;
`Kept` takes the numbers over and ties it again, so that assigning does what writing in place does.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from ...errors import ArgumentError

Loss = Callable[[nn.Module, Any], Tensor]


class Kept:
    """A loss, after which the model's weights and buffers lie where they lay.  Each view has one."""

    def __init__(self, loss: Loss) -> None:
        self._loss = loss
        self._model: nn.Module | None = None
        self._weights: list[tuple[nn.Parameter, Tensor, int]] = []  # each, where its numbers lie, and at what address
        self._buffers: list[tuple[nn.Module, str, Tensor]] = []

    def __call__(self, model: nn.Module, data: Any) -> Tensor:
        if model is not self._model:
            self._model = model
            self._weights = [(p, p.data, p.data_ptr()) for p in model.parameters()]
            self._buffers = [(m, name, b) for m in model.modules() for name, b in m._buffers.items() if b is not None]
        loss = self._loss(model, data)
        for weight, lies, address in self._weights:
            if weight.data_ptr() != address:
                _same_form(weight, lies)
                lies.copy_(weight.data)
                weight.data = lies
        # The backward pass may need the old numbers of a buffer.
        assigned = [own for own in self._buffers if own[0]._buffers[own[1]] is not own[2]]
        if assigned and loss.requires_grad:
            loss.register_hook(lambda grad: _when_backward_is_over(lambda: _take_over(assigned)))
        return loss


def _when_backward_is_over(action: Callable[[], None]) -> None:
    """To be called in a backward pass."""
    torch.autograd.Variable._execution_engine.queue_callback(action)


def _take_over(assigned: list[tuple[nn.Module, str, Tensor]]) -> None:
    for module, name, lies in assigned:
        buffer = module._buffers[name]
        if buffer is not None and buffer.shape == lies.shape and buffer.dtype == lies.dtype:
            lies.data.copy_(buffer.detach())
            module._buffers[name] = lies


def _same_form(weight: Tensor, lies: Tensor) -> None:
    if weight.shape != lies.shape or weight.dtype != lies.dtype:
        raise ArgumentError(
            f"the model has changed a weight from {lies.dtype} {list(lies.shape)} to {weight.dtype} "
            f"{list(weight.shape)} while it computed: workers share weights, so they must keep their form"
        )
