"""Content hashes of user-defined objects, such as models, datasets and functions, for use in cache keys.

A pickle would not do: it stores an importable function by name only, and contains memory addresses.
Here, user code is hashed by its bytecode and by everything that it refers to, and installed code by name and version.
"""

import copyreg
import dis
import hashlib
import os
import sys
import sysconfig
import threading
import types
import weakref
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from importlib import import_module
from pathlib import Path, PurePath
from typing import Any

import torch
from torch import Tensor, nn

from ..errors import ArgumentError
from ..weights.copying import CompiledForward
from .source_hash import PACKAGE, hash_sources

SCALARS = (type(None), bool, int, float, complex, torch.dtype, torch.device)
STATELESS = (type(threading.Lock()), type(threading.RLock()), types.GetSetDescriptorType, types.MemberDescriptorType)

# Class attributes that do not affect behavior, or that Python fills in on first use.
CLASS_METADATA = (
    "__annotat",
    "__dataclass_",
    "__dict__",
    "__doc__",
    "__firstlineno__",
    "__orig_bases__",
    "__replace__",
    "__slotnames__",
    "__static_attributes__",
    "__weakref__",
    "_abc_impl",
)


def fingerprint(value: Any, name: str) -> str:
    """Return a hash of an object's data and code that is the same in every process.

    Args:
        value: The object.
        name: Its description in error messages, such as "task.loss".

    Raises:
        ArgumentError: If it refers to an object whose state cannot be read, such as an open file or a generator.
    """
    hasher = _Hasher()
    try:
        hasher.add(value)
    except Exception as error:
        location = " -> ".join([name, *hasher.path[:8]])
        raise ArgumentError(
            f"The cache cannot detect changes to {location} ({type(error).__name__}: {error}). "
            "Remove that reference, or omit cache=."
        ) from error
    return hasher.digest.hexdigest()


class _Hasher:
    """A depth-first traversal of an object graph. ``path`` has the names that lead to the current object."""

    def __init__(self) -> None:
        self.digest = hashlib.sha256()
        self.path: list[str] = []
        self._seen: dict[int, tuple[int, Any]] = {}  # Keeps the objects alive, so that no ID is reused.

    def _write(self, *parts: object) -> None:
        self.digest.update(ascii(parts).encode())

    def add(self, value: Any) -> None:
        kind = type(value)
        if kind is types.LazyImportType:  # Its first use replaces it, which must not change the hash.
            self.add(_resolve(value))
        elif kind in SCALARS:
            self._write(value)
        elif kind is str or isinstance(value, PurePath):
            # Code can read a file or an environment variable by this name.
            self._write(value, _stat_file(str(value)), os.environ.get(str(value)))
        elif kind in (bytes, memoryview):
            self._write("bytes", len(value))
            self.digest.update(value)
        elif kind is tuple:
            self._write("tuple", len(value))
            for item in value:
                self.add(item)
        elif kind in (set, frozenset):
            self.add(("set", *sorted(value, key=repr)))
        elif id(value) in self._seen:  # This ends cycles, and tells tied weights from equal ones.
            position, _ = self._seen[id(value)]
            self._write("seen", position)
        else:
            self._seen[id(value)] = (len(self._seen), value)
            self._write(kind.__name__)
            if kind in (dict, types.MappingProxyType):
                self._add_items(value)
            else:
                self.add(_get_contents(value))

    def _add_items(self, mapping: Any) -> None:
        self._write(len(mapping))
        for key, item in list(mapping.items()):
            self.path.append(str(key))
            self.add(key)
            self.add(item)
            self.path.pop()


def _resolve(lazy_import: types.LazyImportType) -> Any:
    try:
        return lazy_import.resolve()
    except ImportError:  # An optional dependency. Installing it changes the hash.
        return None


def _get_contents(value: Any) -> Any:
    """Return the objects that determine the behavior of ``value``."""
    if type(value) is list:
        return tuple(value)
    if isinstance(value, STATELESS):
        return None
    match value:
        case Tensor():
            return _get_tensor_contents(value)
        case torch.jit.ScriptModule() | torch.jit.ScriptFunction():
            raise TypeError("TorchScript code cannot be inspected")
        case nn.Module():
            return type(value), _get_module_state(value)
        case CompiledForward():
            return None  # It runs the ``forward`` of the module's class.
        case type():
            return _get_class_contents(value)
        case types.FunctionType():
            return _get_function_contents(value)
        case types.CodeType():
            header = (value.co_argcount, value.co_kwonlyargcount, value.co_flags, value.co_varnames, value.co_names)
            return repr(header), value.co_code, value.co_consts, value.co_exceptiontable
        case types.ModuleType():
            return _get_version(value.__name__) or {k: v for k, v in vars(value).items() if not k.startswith("__")}
        case types.MethodType():
            return value.__func__, value.__self__
        case staticmethod() | classmethod():
            return value.__func__
        case property():
            return value.fget, value.fset
        case weakref.ref():
            return value()
    if type(value).__module__.startswith("networkx.") and hasattr(value, "adjacency"):
        return value.graph, dict(value.nodes), dict(value.adjacency())  # Its other attributes are filled in on use.

    reducer = copyreg.dispatch_table.get(type(value))
    reduced = reducer(value) if reducer else value.__reduce_ex__(4)
    if isinstance(reduced, str):  # The name of a built-in function, or of a wrapper such as `functools.cache`.
        module = getattr(value, "__module__", None) or "builtins"
        return reduced, _get_version(module), getattr(value, "__wrapped__", None)
    return type(value), *(tuple(part) if isinstance(part, Iterator) else part for part in reduced)


def _get_tensor_contents(tensor: Tensor) -> Any:
    data = tensor.detach().cpu()
    values: Any
    if data.layout == torch.strided:
        flat = data.resolve_conj().resolve_neg().contiguous().as_strided([data.numel()], [1])
        digest = hashlib.sha256()
        for chunk in flat.view(torch.uint8).split(2**20):
            digest.update(chunk.clone().numpy().data)  # Memory that NumPy has seen cannot be shared copy-on-write.
        values = (tensor.stride(), digest.digest())
    else:
        sparse = data.to_sparse_coo().coalesce()
        values = (str(data.layout), sparse.indices(), sparse.values())
    hooks = [list((hooks or {}).values()) for hooks in (tensor._backward_hooks, tensor._post_accumulate_grad_hooks)]
    metadata = (type(tensor), tensor.dtype, tensor.device, tuple(tensor.shape), tensor.requires_grad)
    return metadata, values, hooks, vars(tensor)


def _get_module_state(module: nn.Module) -> dict[str, Any]:
    """Return a module's attributes, with its hooks renumbered, because their IDs come from a global counter."""
    state = dict(sorted(vars(module).items()))
    if "_orig_mod" in module._modules:  # The wrapper from `torch.compile` also holds the compiler's caches.
        state = {name: value for name, value in state.items() if name in nn.Module.__annotations__}
        state.pop("forward", None)
    tables = [name for name in nn.Module.__annotations__ if "hooks" in name and name in state]
    ids = sorted({key for name in tables for key in state[name]})
    for name in tables:
        state[name] = tuple((ids.index(key), hook) for key, hook in state[name].items())
    return state


def _get_class_contents(cls: type) -> Any:
    version = _get_version(cls.__module__)
    # A class that is created at run time can name an installed module and still contain user code.
    is_generated = "<locals>" in cls.__qualname__ or cls.__module__ in ("abc", "types")
    if version and not is_generated:
        return cls.__qualname__, version, cls.__bases__
    members = {name: member for name, member in sorted(vars(cls).items()) if not name.startswith(CLASS_METADATA)}
    return cls.__name__, type(cls), cls.__bases__, members


def _get_function_contents(function: types.FunctionType) -> Any:
    if vars(function).get("_torchdynamo_wrapper_id") == id(function):  # Its closure holds the compiler's caches.
        return "compiled", vars(function)["_torchdynamo_orig_callable"]

    code = function.__code__
    variables = {}
    for name, cell in zip(code.co_freevars, function.__closure__ or ()):
        with suppress(ValueError):  # The variable has not been assigned yet.
            variables[name] = cell.cell_contents
    defaults = (function.__defaults__, function.__kwdefaults__)
    if version := _get_version(function.__globals__.get("__name__", "__main__")):
        return function.__qualname__, version, code.co_code, defaults, variables
    return code, defaults, variables, dict(_find_globals(code, function.__globals__)), vars(function)


def _find_globals(code: types.CodeType, namespace: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the global variables that code reads and the modules that it imports, with their names."""
    instructions = [entry for entry in dis.get_instructions(code) if entry.opname != "EXTENDED_ARG"]
    for index, instruction in enumerate(instructions):
        name = instruction.argval
        if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
            if name in namespace:
                yield name, namespace[name]
            elif name in ("eval", "exec", "globals", "__import__"):
                raise TypeError(f"{name}() can read any variable")
        elif instruction.opname == "IMPORT_NAME":
            level, members = (entry.argval for entry in instructions[index - 2 : index])
            with suppress(ImportError):  # An optional dependency. Installing it changes the hash.
                __import__(name, namespace, None, members, level)  # Members can be submodules.
                yield f"import {name}", import_module("." * level + name, namespace.get("__package__"))
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _find_globals(constant, namespace)


def _get_version(module: str) -> tuple[Any, ...] | None:
    """Return the identity of an installed module's code, or None if the module is user code."""
    package = sys.modules.get(module.partition(".")[0])
    if package is None or module in ("__main__", "__mp_main__"):
        return None
    if package is torch or module in sys.builtin_module_names:  # Cache keys include these versions.
        return (module,)
    file = getattr(sys.modules.get(module, package), "__file__", None)
    return _get_file_version(module, file) if file else None


@cache
def _get_file_version(module: str, file: str) -> tuple[Any, ...] | None:
    path = Path(file)
    if path.is_relative_to(PACKAGE):
        return module, hash_sources(path)
    for folder in path.parents:
        if folder.name in ("site-packages", "dist-packages"):
            return module, _stat_file(file), _hash_installed_versions(folder)
    if path.is_relative_to(sysconfig.get_path("stdlib")):
        return (module,)
    return (module, _stat_file(file)) if path.suffix in (".so", ".pyd") else None


@cache
def _hash_installed_versions(folder: Path) -> bytes:
    """Hash the versions of all packages in a folder, because any of them can call any other."""
    return hashlib.sha256(ascii(sorted(path.name for path in folder.glob("*-info"))).encode()).digest()


def _stat_file(path: str) -> tuple[int, int] | None:
    """Return a file's size and modification time, or None if there is no such file."""
    if not os.path.isfile(path):
        return None
    status = os.stat(path)
    return status.st_size, status.st_mtime_ns
