"""The bindings between a model's parameters and the tensors that its optimizer updates, which a loop can break."""

import weakref
from collections.abc import Iterable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from ..weights.copying import with_own_storage
from ..weights.memory import is_compatible
from ..weights.replica import Layer, Replica

HOW_TO_CHANGE = (  # The advice of `minilayup.layup` for a mismatch.
    "Exit the context, change the model on every rank and enter a new context. A parameter that is trainable on entry "
    "can be frozen and unfrozen inside."
)
NO_SLOT = "Parameter '{name}' was added or unfrozen."


class InPlaceLayer(Layer):
    """A layer that updates its parameters where they are. Its ``flat`` only has a size, a dtype and a device."""

    def _allocate(self, size: int) -> Tensor:
        return self.parameters[0].new_empty(size)  # The replica's `Memory` would keep it alive.

    def _copy_parameters(self) -> None:
        self.tensors = [parameter.data for parameter in self.parameters]
        self.flat = self.flat.new_zeros(()).expand_as(self.flat)


class InPlaceReplica(Replica):
    """A replica whose weights keep their memory, which other tensors and processes may share."""

    _layer_class = InPlaceLayer


class Binding(NamedTuple):
    """A named parameter and its slot: the entry of ``layer.tensors`` that the optimizer updates."""

    name: str
    parameter: nn.Parameter
    slot: Tensor

    @property
    def is_compatible(self) -> bool:
        """Whether the parameter still has the shape, dtype and device of its slot."""
        return is_compatible(self.slot, self.parameter) and self.parameter.device == self.slot.device

    def describe_change(self) -> str:
        """Return a sentence that says how the parameter differs from its slot."""
        return f"Parameter '{self.name}' changed from {_describe(self.slot)} to {_describe(self.parameter)}."


class ParameterState(NamedTuple):
    """A parameter's optimizer state and the parameter shape that it is valid for."""

    shape: torch.Size
    state: Any


class ParameterBindings:
    """The slot of each trained parameter.

    Assigning ``parameter.data`` or calling ``model.double()`` moves a parameter out of its slot. Unfreezing a layer or
    replacing the head adds parameters that have no slot. A parameter that is frozen temporarily keeps its slot.

    Args:
        model: The user's model.
        replica: The replica that stores the parameters.
    """

    def __init__(self, model: nn.Module, replica: Replica) -> None:
        self._model = model
        self._replica = replica
        self._is_flat = not isinstance(replica, InPlaceReplica)
        self._storages: dict[Tensor, weakref.ref[Any]] = {}  # Of each parameter in its slot. An alias keeps it alive.

        self._bindings: dict[int, Binding] = {}
        for layer in replica.layers:
            for name, parameter, slot in zip(layer.names, layer.parameters, layer.tensors):
                self._bindings[id(parameter)] = Binding(name, parameter, slot)
                self._bind(parameter, slot)

    def has_assignments(self) -> bool:
        """Return whether a trainable parameter has received another tensor since it was last bound to its slot."""
        return any(key.requires_grad and key.untyped_storage() is not bound() for key, bound in self._storages.items())

    def find_mismatch(self) -> str | None:
        """Describe the first trainable parameter that no longer matches the replica, or return None."""
        return find_mismatch(self._model, self._bindings)

    def rebind(self, parameters: Iterable[Tensor] | None = None, is_lasting: bool = True) -> None:
        """Make reassigned parameters share the memory of their slots again.

        In an `InPlaceReplica`, the slot follows the parameter. A slot in a layer's flat storage cannot, so the assigned
        values are copied into it. That also overwrites a backup such as ``trained = parameter.data``.

        Args:
            parameters: The parameters to check. Default: all.
            is_lasting: Whether the assigned values will be trained. If the loop may only be evaluating them, nothing is
                copied while such a backup exists.
        """
        moved = [binding for binding in self._find_moved(parameters) if binding.is_compatible]
        if not self._is_flat:
            for _, parameter, slot in moved:
                if parameter.stride() != slot.stride():  # Fused kernels need the layout of the optimizer's state.
                    parameter.data = torch.empty_like(slot).copy_(parameter.data)
                self._bind(parameter, slot)
            return

        # The weak reference to a previous storage returns None unless a backup or another parameter still uses it.
        surviving_storages = {self._storages[binding.parameter]() for binding in moved} - {None}
        current_storages = {binding.parameter.untyped_storage() for binding in moved}
        backups = surviving_storages - current_storages
        if is_lasting or not backups:
            # Clone first, because two parameters may have swapped their storage.
            values = [binding.parameter.detach().clone() for binding in moved]
            for (_, parameter, slot), value in zip(moved, values):
                self._bind(parameter, slot.copy_(value))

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

    def _bind(self, parameter: Tensor, slot: Tensor) -> None:
        if self._is_flat:
            parameter.data = with_own_storage(slot)
        else:
            slot.data = parameter.data
        self._storages[parameter] = weakref.ref(parameter.untyped_storage())

    def _find_moved(self, parameters: Iterable[Tensor] | None = None) -> list[Binding]:
        """Return the bindings whose parameter no longer aliases its slot."""
        moved = []
        for key in map(id, parameters) if parameters else self._bindings:
            _, parameter, slot = binding = self._bindings[key]
            if parameter.data_ptr() != slot.data_ptr() or parameter.stride() != slot.stride():
                moved.append(binding)
        return moved


def find_mismatch(model: nn.Module, bindings: dict[int, Binding]) -> str | None:
    """Describe the first trainable parameter that has no slot or no longer fits it, given the bindings by ``id``."""
    for name, parameter in model.named_parameters():
        # torch.func.functional_call substitutes plain tensors for the duration of one call.
        if not parameter.requires_grad or not isinstance(parameter, nn.Parameter):
            continue
        binding = bindings.get(id(parameter))
        if binding is None:
            return NO_SLOT.format(name=name)
        if not binding.is_compatible:
            return binding.describe_change()
    return None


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
