"""Activation checkpointing with several threads. You can skip this file.

A checkpointed block runs again in the backward pass. To get the same dropout masks there, PyTorch rewinds the random
number generator (RNG), which all threads share. That works only if no other thread draws numbers in the meantime, so
the threads of such a model must take turns. The first forward pass decides whether they do.
"""

import sys
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from types import CodeType
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import Node, node_creation_hook

from .gpu import is_gpu

LATE_MESSAGE = (
    "Activation checkpointing is about to rewind the RNG while other threads compute, so it could recompute other "
    "dropout masks than the forward pass had. Threads take turns only if the first batch already uses checkpointing "
    "and dropout, so enable both from the start. If the checkpointed blocks draw no random numbers, pass "
    "preserve_rng_state=False to checkpoint() instead."
)

_thread = threading.local()  # Its attribute is_guarded is True inside a `RewindGuard`.
_setup_lock = threading.Lock()
_getters: dict[CodeType, Callable[[], Tensor]] = {}  # The get_rng_state that belongs to each set_rng_state.


class Turns:
    """The turns that the threads of a run take until the first forward pass has ended without checkpointing.

    Args:
        lock: The lock of the run's `ThreadGroup`, which a thread releases while it waits for another one.

    Attributes:
        lock: The lock to hold while loading or computing a batch. It does nothing once the turns have ended.
        are_permanent: Whether the turns last for the whole run.
        have_ended: Whether the threads compute at the same time.
    """

    def __init__(self, lock: AbstractContextManager[Any]) -> None:
        self.lock = lock
        self.are_permanent = False
        self.have_ended = False

    def skip(self) -> None:
        """Give every turn to the run's only thread, which needs neither a lock nor a guard."""
        self.lock = nullcontext()
        self.are_permanent = True

    def decide(self, forward: Callable[[], Tensor]) -> Tensor:
        """Run a forward pass, and end the turns unless it uses checkpointing. The caller holds ``lock``."""
        with node_creation_hook(self._on_node):
            loss = forward()
        if not self.are_permanent:
            self.have_ended = True
            self.lock = nullcontext()
        return loss

    def _on_node(self, node: Node) -> None:
        self.are_permanent |= _is_checkpointing(node)


class RewindGuard:
    """A context for a backward pass on a device, during which other threads compute. It rejects a rewind of the RNG.

    PyTorch has no hook for that, and searching each batch's graph would slow down a small model by a tenth. So this
    uses `sys.monitoring`, which calls back when ``set_rng_state`` starts, and costs nothing otherwise.
    """

    def __init__(self, device: torch.device) -> None:
        _monitor(torch.set_rng_state, torch.get_rng_state)
        if is_gpu(device):
            module = torch.get_device_module(device)
            _monitor(module.set_rng_state, module.get_rng_state)

    def __enter__(self) -> None:
        _thread.is_guarded = True

    def __exit__(self, *_: object) -> None:
        _thread.is_guarded = False


def _monitor(set_state: Callable[..., None], get_state: Callable[[], Tensor]) -> None:
    with _setup_lock:
        _getters[set_state.__code__] = get_state
        sys.monitoring.set_local_events(_register_tool(), set_state.__code__, sys.monitoring.events.PY_START)


@cache
def _register_tool() -> int:
    """Claim a tool ID of `sys.monitoring`. Debuggers and profilers use the lowest ones."""
    tool = max(tool for tool in range(5) if sys.monitoring.get_tool(tool) is None)
    sys.monitoring.use_tool_id(tool, __name__)
    sys.monitoring.register_callback(tool, sys.monitoring.events.PY_START, _on_set_rng_state)
    return tool


def _on_set_rng_state(code: CodeType, offset: int) -> None:
    if not getattr(_thread, "is_guarded", False) or not _is_checkpointing(torch._C._current_autograd_node()):
        return
    arguments = sys._getframe(1).f_locals
    new_state = arguments[code.co_varnames[0]]
    if not torch.equal(new_state, _getters[code]()):  # Otherwise, nothing has been drawn since the forward pass.
        raise RuntimeError(LATE_MESSAGE)


def _is_checkpointing(node: Node | None) -> bool:
    """Return whether the thread runs a checkpointed block, given the node that autograd is creating or running."""
    if node is not None and "Checkpoint" in node.name():  # With use_reentrant=True, and in other libraries.
        return True
    hooks = torch._C._autograd._top_saved_tensors_default_hooks(False)
    return hooks is not None and hooks[0].__module__ == "torch.utils.checkpoint"
