"""The bindings between a model's parameters and its replica's storage, which user code can break between steps."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from ..copying import with_own_storage
from ..replica import Replica


class Binding(NamedTuple):
    """A named parameter and its slot: the slice of a layer's flat storage that the optimizer updates."""

    name: str
    parameter: nn.Parameter
    slot: Tensor

    @property
    def is_compatible(self) -> bool:
        """Whether the parameter still has the shape, dtype and device of its slice of the layer's flat storage."""
        return (
            self.parameter.shape == self.slot.shape
            and self.parameter.dtype == self.slot.dtype
            and self.parameter.device == self.slot.device
        )


class ParameterState(NamedTuple):
    """A parameter's optimizer state and the parameter shape that it is valid for."""

    shape: torch.Size
    state: Any


class ParameterBindings:
    """The slot of each trained parameter in the flat storage of its layer.

    Assigning ``parameter.data`` or calling ``model.double()`` moves a parameter out of its slot. Unfreezing a layer or
    replacing the head adds parameters that have no slot. A parameter that is frozen temporarily keeps its slot.

    Args:
        model: The user's model.
        leaves: The parameters of each layer of the replica.
        replica: The replica that stores the parameters.
    """

    def __init__(self, model: nn.Module, leaves: list[list[nn.Parameter]], replica: Replica) -> None:
        self._model = model
        self._replica = replica

        self._bindings: dict[int, Binding] = {}
        for parameters, layer in zip(leaves, replica.layers):
            for name, parameter, slot in zip(layer.names, parameters, layer.tensors):
                self._bindings[id(parameter)] = Binding(name, parameter, slot)
                parameter.data = with_own_storage(slot)
        self._addresses = {key: binding.slot.data_ptr() for key, binding in self._bindings.items()}

    @property
    def parameters(self) -> list[nn.Parameter]:
        """The parameters that are stored in the replica."""
        return [binding.parameter for binding in self._bindings.values()]

    def find_mismatch(self) -> str | None:
        """Describe the first trainable parameter that no longer matches the replica's storage, or return None."""
        for parameter in self._model.parameters():
            # torch.func.functional_call substitutes plain tensors for the duration of one call.
            if not parameter.requires_grad or not isinstance(parameter, nn.Parameter):
                continue
            if parameter.data_ptr() == self._addresses.get(id(parameter)):
                continue

            name = next(name for name, candidate in self._model.named_parameters() if candidate is parameter)
            binding = self._bindings.get(id(parameter))
            if binding is None:
                return f"Parameter '{name}' was added or unfrozen."
            if not binding.is_compatible:
                return f"Parameter '{name}' changed from {_describe(binding.slot)} to {_describe(parameter)}."
        return None

    def rebind(self) -> None:
        """Copy reassigned parameters into the replica's storage and point them at that storage again."""
        reassigned = [binding for binding in self._find_moved() if binding.is_compatible]
        # Clone first, because two parameters may have swapped their storage.
        values = [binding.parameter.detach().clone() for binding in reassigned]
        for binding, value in zip(reassigned, values):
            binding.slot.copy_(value)
            binding.parameter.data = with_own_storage(binding.slot)

    def update_converted(self) -> None:
        """Copy the replica's weights into the parameters that were converted to another dtype or device."""
        with torch.no_grad():
            for binding in self._find_moved():
                if binding.parameter.shape == binding.slot.shape:
                    binding.parameter.copy_(binding.slot)

    def get_optimizer_states(self) -> dict[str, ParameterState]:
        """Return the optimizer state of each parameter, keyed by parameter name."""
        states = [state for layer in self._replica.layers for state in layer.state]
        return {
            binding.name: ParameterState(binding.slot.shape, state)
            for binding, state in zip(self._bindings.values(), states)
        }

    def _find_moved(self) -> list[Binding]:
        """Return the bindings whose parameter no longer aliases the replica's storage."""
        moved = []
        for binding in self._bindings.values():
            _, parameter, slot = binding
            if parameter.data_ptr() != slot.data_ptr() or parameter.stride() != slot.stride():
                moved.append(binding)
        return moved


def _describe(tensor: Tensor) -> str:
    return f"{tensor.dtype} of shape {tuple(tensor.shape)} on {tensor.device}"


def copy_optimizer_state(old: Any, new: Any) -> None:
    """Copy a parameter's optimizer state into ``new`` in place. It may nest tensors and numbers in lists and tuples."""
    if isinstance(new, Tensor):
        new.copy_(old)
    elif isinstance(new, (list, tuple)):
        for index, (old_item, new_item) in enumerate(zip(old, new)):
            if isinstance(new_item, (Tensor, list, tuple)):
                copy_optimizer_state(old_item, new_item)
            elif isinstance(new, list):
                new[index] = old_item
