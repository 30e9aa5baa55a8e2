"""Pickling of the code inside a model or a loss: local functions, tensor hooks and compiled modules."""

import inspect
import os
import pickle
import sys
from annotationlib import Format, get_annotations
from contextlib import suppress
from dataclasses import dataclass
from functools import _lru_cache_wrapper, lru_cache
from operator import attrgetter
from types import CellType, FunctionType, LazyImportType, ModuleType
from typing import IO, Any

import cloudpickle
from torch import nn
from torch.nn.utils.parametrize import _inject_new_class, _inject_property, is_parametrized


class FunctionPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """A cloudpickle pickler that also copies functions with undefined names in annotations, or unused lazy imports.

    The copy of a class keeps its ``__slots__``, so that its instances can be sent back to the original.
    """

    def reducer_override(self, obj: Any) -> Any:
        try:
            reduction = super().reducer_override(obj)
        except NameError:  # cloudpickle has evaluated a function's annotations.
            obj.__annotations__ = get_annotations(obj, format=Format.STRING)
            reduction = super().reducer_override(obj)
        if isinstance(obj, type) and vars(obj).get("__slots__") and reduction is not NotImplemented:
            make, arguments, *_ = reduction
            if make is cloudpickle.cloudpickle._make_skeleton_class:
                _, _, _, namespace, *_ = arguments
                namespace["__slots__"] = vars(obj)["__slots__"]
        if not isinstance(obj, FunctionType) or reduction is NotImplemented:
            return reduction

        _, _, (_, slots), *_ = reduction
        for name in slots["__globals__"]:
            with suppress(ImportError):  # The name stays lazy, and pickling it fails.
                _finish_import(obj, name)
        return super().reducer_override(obj)


class CodePickler(FunctionPickler):
    """A pickler that refers to importable functions and classes by name, and copies the others with cloudpickle.

    Unlike in cloudpickle, the running script counts as importable, and functions that share a variable still share it
    after unpickling. For example, a forward hook may store features that the loss reads.

    Attributes:
        copied_from: Names of the modules that define the functions and classes that were copied.
        copied_classes: The classes that were copied, by their IDs.
    """

    def __init__(self, file: IO[bytes]) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self.copied_from: set[str] = set()
        self.copied_classes: dict[int, type] = {}
        self._cells: dict[int, CellType] = {}  # by the id of the original closure cell

    def reducer_override(self, obj: Any) -> Any:
        """Return how to rebuild an object, as ``__reduce__`` does, or NotImplemented to pickle it normally."""
        if isinstance(obj, (FunctionType, type)):
            return self._reduce_code(obj)
        if isinstance(obj, nn.Module):
            return _reduce_module(obj)
        if isinstance(obj, nn.Parameter):
            return _reduce_parameter(obj)
        if isinstance(obj, _lru_cache_wrapper) and not _is_importable(obj):
            return _add_cache, (obj.__wrapped__, obj.cache_parameters())
        return NotImplemented

    def _reduce_code(self, code: FunctionType | type) -> Any:
        if code.__module__ == "__main__" and _is_importable(code):
            return NotImplemented
        reduction = super().reducer_override(code)
        if reduction is NotImplemented:
            return reduction

        self.copied_from.add(code.__module__)
        if isinstance(code, type):
            self.copied_classes[id(code)] = code
            return reduction
        if _is_compiled(code):
            compiler = inspect.getclosurevars(code).nonlocals["self"]
            return compiler, (vars(code)["_torchdynamo_orig_callable"],)
        return self._share_variables(code, reduction)

    def _share_variables(self, function: FunctionType, reduction: tuple[Any, ...]) -> tuple[Any, ...]:
        """Amend cloudpickle's reduction of a function, which gives it private copies of its variables."""
        make, (bytecode, namespace, name, defaults, closure), (attributes, slots), *rest = reduction
        if function.__closure__:
            closure = tuple(self._cells.setdefault(id(cell), CellType()) for cell in function.__closure__)

        module = sys.modules.get(function.__globals__.get("__name__", ""))
        if module is not None and module.__name__ != "__main__" and vars(module) is function.__globals__:
            namespace = _GlobalsOf(module)
            slots = {**slots, "__globals__": {}}
        return make, (bytecode, namespace, name, defaults, closure), (attributes, slots), *rest


@dataclass(frozen=True)
class _GlobalsOf:
    """A placeholder that is unpickled as the global namespace of a Python module."""

    module: ModuleType

    def __reduce__(self) -> tuple[Any, ...]:
        return vars, (self.module,)


def _finish_import(function: FunctionType, name: str) -> None:
    """Complete the lazy import of a function's global variable, if it has one, as calling the function would."""
    value = function.__globals__[name]
    if isinstance(value, LazyImportType):
        value = function.__globals__[name] = value.resolve()
    if isinstance(value, ModuleType):  # `lazy import a.b` loads `a.b` separately, and cloudpickle sends it only then.
        for pending in list(sys.lazy_modules):
            package, *submodules = pending.split(".")
            if package == value.__name__ and submodules and set(submodules) <= set(function.__code__.co_names):
                attrgetter(".".join(submodules))(value)


def is_script_importable() -> bool:
    """Return whether another process can import ``__main__``. It cannot import a notebook or a package's main file."""
    main = sys.modules["__main__"]
    if not hasattr(main, "__spec__"):  # multiprocessing needs it, and IPython's %run deletes it to repeat a script.
        return False
    name = getattr(main.__spec__, "name", "")
    return os.path.isfile(getattr(main, "__file__", "")) and name.rpartition(".")[2] != "__main__"


def is_found_by_name(code: Any) -> bool:
    """Return whether a function or class is what its module holds under its qualified name."""
    found: Any = sys.modules.get(code.__module__)
    for name in getattr(code, "__qualname__", "").split("."):
        found = getattr(found, name, None)
    return found is code


def _is_importable(code: Any) -> bool:
    return is_found_by_name(code) and (code.__module__ != "__main__" or is_script_importable())


def _add_cache(function: FunctionType, parameters: dict[str, Any]) -> Any:
    return lru_cache(**parameters)(function)


def _is_compiled(function: FunctionType) -> bool:
    """Return whether `torch.compile` returned this function."""
    # functools.wraps copies the attribute to other functions, which have other ids.
    return vars(function).get("_torchdynamo_wrapper_id") == id(function) and "self" in function.__code__.co_freevars


def _reduce_parameter(parameter: nn.Parameter) -> Any:
    """Pickle a parameter together with its hooks, which PyTorch drops."""
    gradient_hooks = list((parameter._backward_hooks or {}).values())
    post_accumulate_hooks = list((parameter._post_accumulate_grad_hooks or {}).values())
    if not gradient_hooks and not post_accumulate_hooks:
        return NotImplemented
    # As state, the hooks are unpickled after the parameter, so they may refer to it.
    hooks = (gradient_hooks, post_accumulate_hooks)
    return *parameter.__reduce_ex__(pickle.HIGHEST_PROTOCOL), hooks, None, None, _register_hooks


def _register_hooks(parameter: nn.Parameter, hooks: tuple[list[Any], list[Any]]) -> None:
    gradient_hooks, post_accumulate_hooks = hooks
    requires_grad = parameter.requires_grad
    parameter.requires_grad_(True)  # It may have been frozen after its hooks were registered.
    for hook in gradient_hooks:
        parameter.register_hook(hook)
    for hook in post_accumulate_hooks:
        parameter.register_post_accumulate_grad_hook(hook)
    parameter.requires_grad_(requires_grad)


def _reduce_module(module: nn.Module) -> Any:
    """Pickle what PyTorch refuses or drops: parametrizations such as ``weight_norm``, and ``module.compile()``."""
    # The wrapper that torch.compile returns forwards attributes, so it would pass for parametrized.
    if "parametrizations" in module._modules and is_parametrized(module):
        original_class = type(module).__bases__[0]
        names = list(module.parametrizations)  # type: ignore[arg-type]
        return _rebuild_parametrized, (original_class, names), vars(module)
    if module._compiled_call_impl is not None:
        state = {**module.__getstate__(), "_compiled_call_impl": module._compiled_call_impl}
        return object.__new__, (type(module),), state
    return NotImplemented


def _rebuild_parametrized(cls: type[nn.Module], names: list[str]) -> nn.Module:
    """Create an uninitialized module of class ``cls`` with a property for each parametrized tensor in ``names``."""
    module = cls.__new__(cls)
    _inject_new_class(module)
    for name in names:
        _inject_property(module, name)
    return module
