"""The way of a dataset into a loading process that does not fork from the caller.

Such a process has imported the running script, and finds the script's top-level functions and classes by name, as in a
plain ``DataLoader``. Code that has no such name is copied: lambdas, local definitions and all code of a notebook.
"""

import ctypes
import io
import socket
import sys
import traceback
from collections.abc import Callable
from multiprocessing.connection import _ConnectionBase
from multiprocessing.queues import Queue, SimpleQueue
from multiprocessing.sharedctypes import SynchronizedBase
from multiprocessing.synchronize import Condition, SemLock
from types import FunctionType
from typing import Any

from ..data.generators import GENERATORS, Generator
from ..host.code_pickler import is_script_importable
from ..host.process_state import get_worker_environment
from ..host.shared_payload import PayloadPickler, SharedPayload, refer_to
from ..host.spawning import START_LOCK, StartArgument, hide_main_module

# These can be pickled only while a process starts, and for that process alone.
HANDLES = (SemLock, Condition, Queue, SimpleQueue, SynchronizedBase, _ConnectionBase, socket.socket)
CTYPES = (ctypes.Array, ctypes.Structure, ctypes._SimpleCData)


class DatasetPickler(PayloadPickler):
    """A pickler for a `SharedArgument`.

    Attributes:
        generators: The random generators that it has pickled.
    """

    def __init__(self) -> None:
        super().__init__(io.BytesIO())
        self.generators: list[Generator] = []

    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, HANDLES) or (isinstance(obj, CTYPES) and hasattr(obj, "_wrapper")):
            self.inherited[id(obj)] = obj
            return refer_to(id(obj))
        if isinstance(obj, GENERATORS):
            self.generators.append(obj)
        return super().reducer_override(obj)

    def _share_variables(self, function: FunctionType, reduction: tuple[Any, ...]) -> tuple[Any, ...]:
        """Let a lambda of the script store its global variables where the script's other functions have theirs."""
        make, (bytecode, namespace, *arguments), *rest = super()._share_variables(function, reduction)
        if function.__globals__ is vars(sys.modules["__main__"]) and is_script_importable():
            namespace = _ScriptGlobals()
        return make, (bytecode, namespace, *arguments), *rest


class _ScriptGlobals:
    def __reduce__(self) -> tuple[Any, ...]:
        return _find_script_globals, ()


def _find_script_globals() -> dict[str, Any]:
    """Return the namespace of the script's functions. In a child process, ``__main__`` has only a copy of it."""
    variables = vars(sys.modules["__main__"])
    for value in variables.values():
        for member in vars(value).values() if isinstance(value, type) else [value]:
            if isinstance(member, FunctionType) and member.__globals__.get("__name__") == variables["__name__"]:
                return member.__globals__
    return variables


class SharedArgument:
    """An argument that is pickled once for all processes. Each receives ``value``, or the text of its traceback.

    As in a plain ``DataLoader``, this moves the CPU tensors in ``value`` into shared memory.
    """

    def __init__(self, value: Any, pickler: DatasetPickler) -> None:
        with START_LOCK, hide_main_module(not is_script_importable()):
            self._argument = StartArgument(SharedPayload(value, pickler=pickler), get_worker_environment())

    def __reduce__(self) -> tuple[Any, ...]:
        return _receive, self._argument.__reduce__()


def _receive(load: Callable[..., SharedPayload], arguments: tuple[Any, ...]) -> Any:
    try:
        return load(*arguments).open()
    except Exception:
        return traceback.format_exc()
