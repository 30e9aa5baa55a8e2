"""Where a model's parameters lie in a replica, and how a loop follows when somebody changes them between two steps."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from ...replica import Replica


class Places:
    """The place of each trained parameter in the storage of its layer.

    ``parameter.data = …`` lets it lie elsewhere, and so does ``model.double()``; ``requires_grad_()`` and a new head
    give parameters that have no place yet.  Who is frozen for a while keeps its place.

    Args:
        leaves: the parameters of each layer of the replica.
    """

    def __init__(self, model: nn.Module, leaves: list[list[nn.Parameter]], replica: Replica) -> None:
        self._model, self._replica = model, replica
        names = {id(parameter): name for name, parameter in model.named_parameters()}
        self._places = {
            id(leaf): (names[id(leaf)], leaf, tensor)
            for own, layer in zip(leaves, replica.layers)
            for leaf, tensor in zip(own, layer.tensors)
        }
        self._addresses = {key: tensor.data_ptr() for key, (_, _, tensor) in self._places.items()}

    @property
    def parameters(self) -> list[nn.Parameter]:
        """All that have a place."""
        return [parameter for _, parameter, _ in self._places.values()]

    def missing(self) -> str | None:
        """Why the replica does not fit the model any more, in words; None: it does."""
        for parameter in self._model.parameters():
            if parameter.data_ptr() == self._addresses.get(id(parameter)):  # nearly always, so this comes first
                continue
            # What torch.func.functional_call puts into a model for one call is no Parameter.
            if not parameter.requires_grad or not isinstance(parameter, nn.Parameter):
                continue
            name = next(name for name, own in self._model.named_parameters() if own is parameter)
            if id(parameter) not in self._places:
                return f"'{name}' is to be trained, too"
            place = self._places[id(parameter)][2]
            if not _alike(parameter, place):
                now, before = (f"{tuple(t.shape)}, {t.dtype}, {t.device}" for t in (parameter, place))
                return f"'{name}' is {now}, and was {before}"
        return None

    def take_back(self) -> None:
        """Bring numbers that somebody has assigned to where they belong, and let the parameter lie there again."""
        assigned = [(p, place) for p, place in self._elsewhere() if _alike(p, place)]
        numbers = [parameter.detach().clone() for parameter, _ in assigned]  # two may have changed places
        for (parameter, place), given in zip(assigned, numbers):
            place.copy_(given)
            parameter.data = place

    def hand_out(self) -> None:
        """Give the numbers in the replica to parameters that were converted since."""
        with torch.no_grad():
            for parameter, place in self._elsewhere():
                if parameter.shape == place.shape:
                    parameter.copy_(place)

    def _elsewhere(self) -> list[tuple[nn.Parameter, Tensor]]:
        return [
            (parameter, place)
            for _, parameter, place in self._places.values()
            if parameter.data_ptr() != place.data_ptr() or parameter.stride() != place.stride()
        ]

    def states(self) -> dict[str, tuple[torch.Size, Any]]:
        """The rule's state of each parameter by name, with the shape that it is for."""
        entries = [entry for layer in self._replica.layers for entry in layer.state]
        return {name: (place.shape, entry) for (name, _, place), entry in zip(self._places.values(), entries)}


def _alike(parameter: Tensor, place: Tensor) -> bool:
    return (parameter.shape, parameter.dtype, parameter.device) == (place.shape, place.dtype, place.device)


def carry(old: Any, new: Any) -> None:
    """Copy one parameter's state (tensors, numbers, lists and tuples of them) into a new one, in place."""
    if isinstance(new, Tensor):
        new.copy_(old)
    elif isinstance(new, (list, tuple)):
        for k, (before, after) in enumerate(zip(old, new)):
            if isinstance(after, (Tensor, list, tuple)):
                carry(before, after)
            elif isinstance(new, list):
                new[k] = before
