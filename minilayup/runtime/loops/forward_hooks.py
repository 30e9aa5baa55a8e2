"""When a model is called, from outside or through one of its parts."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_hook, register_module_forward_pre_hook

from ...data.batches import tensors


class Calls:
    """Tells before and after each call of a model, or of a part: nobody calls an ``nn.ModuleList`` itself.

    What a model's modules call within it is no call of its own.  It hears them through torch's hooks for all modules:
    hooks of the model's own would go with it into each copy and each file.

    Args:
        before: called before a call.
        after: called after it with the tensors that went in and those that came out.

    Attributes:
        modules: the model with all its parts.
    """

    def __init__(
        self,
        model: nn.Module,
        before: Callable[[], None],
        after: Callable[[list[Tensor], list[Tensor]], None] = lambda given, got: None,
    ) -> None:
        self.modules, self._before, self._after = set(model.modules()), before, after
        self._called: nn.Module | None = None
        self._handles = [
            register_module_forward_pre_hook(self._begin),
            register_module_forward_hook(self._end, with_kwargs=True, always_call=True),
        ]

    def remove(self) -> None:
        """Hear no more."""
        for handle in self._handles:
            handle.remove()

    def _begin(self, module: nn.Module, inputs: Any) -> None:
        if torch._C._current_graph_task_id() != -1:  # activation checkpointing computes a part once more
            return
        # The same one again: Ctrl-C has ended the call before, and torch says nothing of that.
        if module in self.modules and self._called in (None, module):
            self._called = module
            self._before()

    def _end(self, module: nn.Module, inputs: Any, *said: Any) -> None:
        """``said``: keyword arguments and the output; after an exception only that there is none."""
        if module is self._called:
            self._called = None
            if len(said) == 2:
                self._after([*tensors(inputs), *tensors(said[0])], list(tensors(said[1])))
