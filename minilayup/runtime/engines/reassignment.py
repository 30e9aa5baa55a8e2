"""Support for models that reassign tensors in ``forward``, as in ``self.weight.data = ...`` or ``self.mean = ...``.

A `View` shares its parameter storage and its buffers with a replica, and an assignment breaks that link.
`ReassignmentGuard` copies the new values into the replica and restores the link, so an assignment acts like an
in-place update.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from ...errors import ArgumentError
from ..gpu.formats import Loss


class _ParameterSlot(NamedTuple):
    """A parameter and the tensor that it must alias."""

    parameter: nn.Parameter
    original: Tensor


class _BufferSlot(NamedTuple):
    """A module's named buffer and the replica tensor that it must refer to."""

    module: nn.Module
    name: str
    original: Tensor


class ReassignmentGuard:
    """A loss wrapper that copies tensors reassigned during the forward pass back into replica storage.

    Each `View` needs its own instance.
    """

    def __init__(self, loss: Loss) -> None:
        self._loss = loss
        self._model: nn.Module | None = None
        self._parameters: list[_ParameterSlot] = []
        self._buffers: list[_BufferSlot] = []

    def __call__(self, model: nn.Module, data: Any) -> Tensor:
        if model is not self._model:
            self._record_slots(model)
        loss = self._loss(model, data)

        for slot in self._parameters:
            if not torch._C._is_alias_of(slot.parameter, slot.original):  # type: ignore[attr-defined]
                _restore_parameter(slot.parameter, slot.original)

        # The backward pass may need a buffer's old values, so buffers are overwritten only after it.
        reassigned = [slot for slot in self._buffers if slot.module._buffers[slot.name] is not slot.original]
        if reassigned and loss.requires_grad:
            autograd_engine = torch.autograd.Variable._execution_engine
            loss.register_hook(lambda grad: autograd_engine.queue_callback(lambda: _restore_buffers(reassigned)))
        return loss

    def _record_slots(self, model: nn.Module) -> None:
        self._model = model
        self._parameters = [_ParameterSlot(p, p.data) for p in model.parameters()]
        self._buffers = [
            _BufferSlot(module, name, buffer)
            for module in model.modules()
            for name, buffer in module._buffers.items()
            if buffer is not None
        ]


def _restore_parameter(parameter: nn.Parameter, original: Tensor) -> None:
    if parameter.shape != original.shape or parameter.dtype != original.dtype:
        raise ArgumentError(
            f"The model changed a parameter from {original.dtype} {list(original.shape)} to {parameter.dtype} "
            f"{list(parameter.shape)} during the forward pass. Keep shapes and dtypes fixed, because workers share "
            "the parameters."
        )
    original.copy_(parameter.data)
    parameter.data = original


def _restore_buffers(slots: list[_BufferSlot]) -> None:
    for module, name, original in slots:
        buffer = module._buffers[name]
        if buffer is not None and buffer.shape == original.shape and buffer.dtype == original.dtype:
            original.data.copy_(buffer.detach())
            module._buffers[name] = original
