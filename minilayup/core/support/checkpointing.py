"""Activation checkpointing with several threads.

A checkpointed block runs again in the backward pass. To get the same dropout masks there, PyTorch rewinds the random
number generator (RNG), which all threads share. That works only if no other thread draws numbers in the meantime, so
the threads of such a model must take turns. The first forward pass decides whether they do.
"""

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from enum import Enum, auto
from functools import cache
from types import CodeType
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import Node, node_creation_hook

from ..gpu import is_gpu

LATE_MESSAGE = (
    "Activation checkpointing is about to rewind the RNG while other threads compute, so it could recompute other "
    "dropout masks than the forward pass had. If the checkpointed blocks draw no random numbers, pass "
    "preserve_rng_state=False to checkpoint(). If they do, checkpoint them and draw those numbers from the first batch "
    "on, because that batch decides whether the threads take turns."
)

_thread = threading.local()  # Its attribute is_guarded is True inside a `RewindGuard`.
_setup_lock = threading.Lock()
_getters: dict[CodeType, Callable[[], Tensor]] = {}  # The get_rng_state that belongs to each set_rng_state.


class Mode(Enum):
    """The way in which the threads of a run share the RNG."""

    UNDECIDED = auto()  # They take turns until the first forward pass has ended.
    EXCLUSIVE = auto()  # Only one computes at a time, because they take turns or because there is only one.
    CONCURRENT = auto()


class Turns:
    """A lock that lets one thread compute at a time. The first forward pass drops it, unless it uses checkpointing.

    Args:
        lock: The lock of the run's `ThreadGroup`, which a thread releases while it waits for another one.

    Attributes:
        lock: The lock to hold while loading or computing a batch. Once it is dropped, it does nothing.
        mode: The current mode.
    """

    def __init__(self, lock: AbstractContextManager[Any]) -> None:
        self.lock = lock
        self.mode = Mode.UNDECIDED

    def use_single_thread(self) -> None:
        """Drop the lock, because the run has only one thread."""
        self.lock = nullcontext()
        self.mode = Mode.EXCLUSIVE

    def around_forward(self) -> AbstractContextManager[Any]:
        """Return a context that holds ``lock`` for a forward pass. The first pass also chooses the mode."""
        return self._decide() if self.mode is Mode.UNDECIDED else self.lock

    @contextmanager
    def _decide(self) -> Iterator[None]:
        with self.lock:
            is_first = self.mode is Mode.UNDECIDED  # Another thread may have decided while this one waited.
            with watch_checkpointing(self._on_checkpointed) if is_first else nullcontext():
                yield
            if self.mode is Mode.UNDECIDED:
                self.mode = Mode.CONCURRENT
                self.lock = nullcontext()

    def _on_checkpointed(self, node: Node) -> None:
        if self.mode is Mode.UNDECIDED:
            self.mode = Mode.EXCLUSIVE


def watch_checkpointing(on_checkpointed: Callable[[Node], None]) -> AbstractContextManager[Any]:
    """Return a context for a forward pass that reports each autograd node of a checkpointed block.

    It misses a block that the pass runs in another thread. `RewindGuard` then rejects the backward pass if necessary.
    """

    def on_node(node: Node) -> None:
        if _is_checkpointing(node):
            on_checkpointed(node)

    # The compiler would trace the hook after a graph break. Importing it for other models would take seconds.
    return node_creation_hook(torch.compiler.disable(on_node) if "torch._dynamo" in sys.modules else on_node)


class RewindGuard:
    """A context for a backward pass on a device, during which other threads compute. It rejects a rewind of the RNG.

    PyTorch has no hook for that, and one on all autograd nodes would slow down a small model by a tenth. So this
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
    free = [tool for tool in range(sys.monitoring.OPTIMIZER_ID) if sys.monitoring.get_tool(tool) is None]
    tool = max(free)
    sys.monitoring.use_tool_id(tool, __name__)
    sys.monitoring.register_callback(tool, sys.monitoring.events.PY_START, _on_set_rng_state)
    return tool


def _on_set_rng_state(code: CodeType, offset: int) -> None:
    if not getattr(_thread, "is_guarded", False) or not _is_checkpointing(torch._C._current_autograd_node()):
        return
    error = sys.exception()
    if isinstance(error, RuntimeError) and str(error) == LATE_MESSAGE:
        raise error  # PyTorch is cleaning up after a rejection. Restoring the RNG could undo another thread's draws.

    arguments = sys._getframe(1).f_locals  # Those of set_rng_state, whose first one is the new state.
    new_state = arguments[code.co_varnames[0]]
    current_state = _getters[code]()
    if not torch.equal(new_state, current_state):  # Otherwise, nothing has been drawn since the forward pass.
        raise RuntimeError(LATE_MESSAGE)


def _is_checkpointing(node: Node | None) -> bool:
    """Return whether the thread runs a checkpointed block, given the node that autograd is creating or running."""
    if node is not None and "Checkpoint" in node.name():  # With use_reentrant=True, and in other libraries.
        return True
    hooks = torch._C._autograd._top_saved_tensors_default_hooks(False)  # Those for saved tensors that are active now.
    if hooks is None:
        return False
    pack_hook, _ = hooks
    return "checkpoint" in (getattr(pack_hook, "__module__", None) or "")  # torch.utils.checkpoint, or a copy of it.
