"""State that training changes outside the weights, such as a step counter, a dict of statistics or a new buffer."""

import copy
from collections import deque
from typing import Any

from torch import Tensor, nn


class State:
    """The attributes of a model's modules and helper objects. Their data can pass to another copy of the model."""

    def __init__(self, model: nn.Module) -> None:
        self.owners: list[Any] = list(map(vars, _find_objects([model, *map(vars, model.modules())])))
        self.parts = [{key for key in owner if _find_objects(owner[key])} for owner in self.owners]

    def take(self, source: "State") -> None:
        """Adopt the data of another copy. Containers are new, but their items are not, because a log can be long."""
        copies: dict[int, Any] = {}  # Two attributes may refer to one container.
        for owner, theirs, parts in zip(self.owners, source.owners, source.parts):
            owner.update({k: copies.setdefault(id(v), _copy(v)) for k, v in theirs.copy().items() if k not in parts})


def _find_objects(value: Any) -> list[Any]:
    """Return the modules, parameters and other objects in a value that each copy of a model has for itself."""
    if isinstance(value, (dict, list, tuple)):
        return [x for item in (value.values() if isinstance(value, dict) else value) for x in _find_objects(item)]
    return [value] if hasattr(value, "__dict__") and type(value) is not Tensor and copy.copy(value) is not value else []


def _copy(value: Any) -> Any:
    value = value.detach() if type(value) is Tensor else value
    return value.copy() if isinstance(value, (dict, list, set, deque)) else value
