"""Callbacks before and after each forward pass of a user's model."""

import warnings
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor, nn
from torch.nn.modules import module as torch_module

from ..data.batches import tensors

# Compiled code depends on the keys of the global hooks. PyTorch's functions for registering them choose new keys each
# time, so every context would compile again. These are the tables that those functions fill.
_PRE_HOOKS = torch_module._global_forward_pre_hooks
_TABLES: tuple[dict[int, Any], ...] = (
    torch_module._global_forward_hooks_with_kwargs,
    torch_module._global_forward_hooks_always_called,
    torch_module._global_forward_hooks,
)


def _register_pre_hook(hook: Callable[..., None]) -> int:
    """Register a global forward pre-hook under the first free negative key, and return that key."""
    key = -1  # PyTorch's own keys are not negative.
    while _PRE_HOOKS.setdefault(key, hook) is not hook:  # This is atomic, so two threads cannot take the same key.
        key -= 1
    return key


class ForwardHooks:
    """Hooks around each outermost call of a model or of any of its submodules.

    Submodules count because containers such as ``nn.ModuleList`` are never called themselves. Nested calls are ignored.
    The hooks are global, since hooks on the model would be copied and saved with it.

    The hooks do nothing inside compiled code, where they would break the graph. A compiled module is observed from the
    outside instead.

    Args:
        model: The model to observe.
        before: Called before the forward pass.
        after: Called after a successful forward pass with its input tensors and its output tensors.
        on_recompute: Called instead of both when activation checkpointing calls a module during a backward pass.
        until: The stack whose closing removes the hooks.

    Attributes:
        modules: The model and all its submodules.
    """

    def __init__(
        self,
        model: nn.Module,
        before: Callable[[], None],
        after: Callable[[list[Tensor], list[Tensor]], None],
        on_recompute: Callable[[], None],
        until: ExitStack,
    ) -> None:
        self.modules = set(model.modules())
        self._before = before
        self._after = after
        self._on_recompute = on_recompute
        self._outermost: nn.Module | None = None
        key = _register_pre_hook(self._on_call)
        until.callback(_PRE_HOOKS.pop, key, None)
        for table, value in zip(_TABLES, (True, True, self._on_return)):
            table[key] = value
            until.callback(table.pop, key, None)
        # PyTorch warns that global hooks also fire for the wrapper of a compiled module, which these hooks rely on.
        warnings.filterwarnings("ignore", r"Using `torch.compile\(module\)` when there are global hooks")

        # `Module.compile` creates no wrapper module. It sets this attribute, which is neither copied nor saved.
        for module in self.modules:
            if call := module._compiled_call_impl:
                observed = partial(self._call_compiled, module, call)
                until.enter_context(patch.object(module, "_compiled_call_impl", observed))

    def _call_compiled(self, module: nn.Module, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._on_call(module, args)
        try:
            output = call(*args, **kwargs)
        except BaseException:
            self._on_return(module, args)
            raise
        self._on_return(module, args, kwargs, output)
        return output

    def _on_call(self, module: nn.Module, args: Any) -> None:
        if torch.compiler.is_compiling():
            return
        if module not in self.modules and getattr(module, "_orig_mod", None) not in self.modules:
            return
        if torch._C._current_graph_task_id() != -1:
            self._on_recompute()
        # The module is still recorded if Ctrl-C interrupted its previous call, because PyTorch runs no hook then.
        elif self._outermost in (None, module):
            self._outermost = module
            self._before()

    def _on_return(self, module: nn.Module, args: Any, *rest: Any) -> None:
        if torch.compiler.is_compiling() or module is not self._outermost:
            return
        self._outermost = None
        if len(rest) == 2:  # After an exception, PyTorch omits the keyword arguments.
            kwargs, output = rest
            self._after(tensors((args, kwargs)), tensors(output))
