"""Support for models that reassign tensors in ``forward``, as in ``self.weight.data = ...`` or ``self.mean = ...``.

A `View` shares its parameter storage and its buffers with a replica, and an assignment breaks that link.
`ReassignmentGuard` copies the new values into the replica and restores the link, so an assignment acts like an
in-place update. `disable_flattening` prevents the one assignment that PyTorch's own modules make.
"""

from collections.abc import Container
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from ...errors import ArgumentError
from ...runtime.gpu.formats import Loss
from ...weights.copying import is_alias
from ...weights.hooks import mark_own_hook
from ...weights.memory import is_compatible


class _BufferSlot(NamedTuple):
    """A module's named buffer and the replica tensor that it must refer to."""

    module: nn.Module
    name: str
    original: Tensor


class ReassignmentGuard:
    """A loss wrapper that copies tensors reassigned during the forward pass back into replica storage.

    Other workers keep updating the replica between the assignment and the end of the pass. To keep their updates, the
    guard records the replica's values when the next module starts, and writes only the elements that differ from those.
    Each `View` needs its own instance.

    Args:
        loss: The function to wrap.
        expected: Names of the parameters that the model is known to reassign. Others are watched once they have moved.
    """

    def __init__(self, loss: Loss, expected: Container[str] = ()) -> None:
        self._loss = loss
        self._expected = expected
        self._model: nn.Module | None = None
        self._originals: dict[nn.Parameter, Tensor] = {}  # The tensor that each parameter must alias.
        self._watched: dict[nn.Parameter, Tensor | None] = {}  # The replica's values when the parameter moved.
        self._buffers: list[_BufferSlot] = []
        self._buffer_data: dict[Tensor, Tensor] = {}  # The tensor that each buffer must alias.

    def __call__(self, model: nn.Module, data: Any) -> Tensor:
        if model is not self._model:
            self.record_slots(model)
        loss = self._loss(model, data)

        if not all(map(is_alias, self._originals, self._originals.values())):
            for parameter, original in self._originals.items():
                if not is_alias(parameter, original):
                    _restore_parameter(parameter, original, self._watched.get(parameter))
                    self._watch(model, parameter)
        self._watched = dict.fromkeys(self._watched)

        if not all(map(is_alias, self._buffer_data, self._buffer_data.values())):
            moved = {buffer: buffer.data for buffer, data in self._buffer_data.items() if not is_alias(buffer, data)}
            for module, name, buffer in self._buffers:
                if buffer in moved:
                    buffer.data = self._buffer_data[buffer]
                    module._buffers[name] = moved[buffer]  # From here on, the same as an assignment to the module.

        # The backward pass may need a buffer's old values, so buffers are overwritten only after it.
        reassigned = [slot for slot in self._buffers if slot.module._buffers.get(slot.name) is not slot.original]
        if reassigned and loss.requires_grad:
            autograd_engine = torch.autograd.Variable._execution_engine
            loss.register_hook(lambda grad: autograd_engine.queue_callback(lambda: _restore_buffers(reassigned)))
        return loss

    def record_slots(self, model: nn.Module) -> None:
        """Note where the tensors of a view's model must stay. Otherwise, the first call does that."""
        self._model = model
        self._originals = {parameter: parameter.data for parameter in model.parameters()}
        self._watched = {}
        self._buffers = [
            _BufferSlot(module, name, buffer)
            for module in model.modules()
            for name, buffer in module._buffers.items()
            if buffer is not None
        ]
        self._buffer_data = {slot.original: slot.original.data for slot in self._buffers}
        for name, parameter in model.named_parameters():
            if name in self._expected:
                self._watch(model, parameter)

    def _watch(self, model: nn.Module, parameter: nn.Parameter) -> None:
        if not self._watched:
            for module in model.modules():
                if not isinstance(module, torch.jit.ScriptModule):
                    module.register_forward_pre_hook(mark_own_hook(lambda *_: self._record_moves()), prepend=True)
        self._watched.setdefault(parameter)

    def _record_moves(self) -> None:
        if torch.compiler.is_compiling():
            return
        for parameter, before in self._watched.items():
            if before is None and not is_alias(parameter, self._originals[parameter]):
                self._watched[parameter] = self._originals[parameter].clone()


def _restore_parameter(parameter: nn.Parameter, original: Tensor, before: Tensor | None) -> None:
    if not is_compatible(original, parameter):
        raise ArgumentError(
            f"The model changed a parameter from {original.dtype} {list(original.shape)} to {parameter.dtype} "
            f"{list(parameter.shape)} during the forward pass. Keep shapes and dtypes fixed, because workers share "
            "the parameters."
        )
    if before is None:
        original.copy_(parameter.data)
    else:
        values = parameter.data.to(original.device)
        torch.where(values == before, original, values, out=original)
    parameter.data = original


def _restore_buffers(slots: list[_BufferSlot]) -> None:
    for module, name, original in slots:
        buffer = module._buffers.get(name)
        if buffer is not None and is_compatible(original, buffer):
            original.data.copy_(buffer.detach())
            module._buffers[name] = original
