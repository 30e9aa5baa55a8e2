"""Keeping the weights of recurrent layers in their memory, which cuDNN would replace."""

import weakref
from collections.abc import Callable
from typing import Any

from torch import nn


def disable_flattening(model: nn.Module) -> Callable[[], None]:
    """Make ``flatten_parameters()`` of a model's recurrent layers do nothing, and return a function that undoes this.

    With cuDNN, that method moves the weights into a new buffer, where other workers' updates do not arrive. Without
    it, PyTorch makes a temporary copy in cuDNN's layout when it needs one.
    """
    modules = [m for m in model.modules() if isinstance(m, nn.RNNBase)]
    for module in modules:
        vars(module)["flatten_parameters"] = _SkipFlattening(module)

    def undo() -> None:
        for module in modules:
            del module.flatten_parameters

    return undo


class _SkipFlattening:
    """A ``flatten_parameters`` that does nothing. A copied or pickled module gets the real method again."""

    def __init__(self, module: nn.RNNBase) -> None:
        self._module = weakref.ref(module)

    def __call__(self) -> None:
        pass

    def __reduce__(self) -> tuple[Any, ...]:
        module = self._module()
        if module is None:  # Only a shallow copy of it is left, which gets NoneType. Calling that does nothing too.
            return type, (None,)
        return getattr, (module, "flatten_parameters")
