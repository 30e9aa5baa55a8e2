"""Finding the state in which two copies of a model differ, and transferring it to another copy."""

import copy
import inspect
import io
import logging
import random
from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence, Set
from datetime import date, timedelta
from enum import Enum
from functools import partial
from itertools import compress, count, islice
from numbers import Number
from operator import is_, is_not
from pathlib import PurePath
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from ...core.gpu import get_current_stream, is_gpu
from ...weights.copying import copy_model, is_alias, rebind

LOG_LENGTH = 64  # A longer container may be a log, so its copies share their items.
LARGE = 4096  # Elements from which a quick comparison skips a tensor, or the earlier items of a growing list.
CONTAINERS = (list, deque, dict)
MISSING: Any = object()

# The functions that read and restore each kind of random generator.
GENERATORS: dict[type, tuple[Callable[..., Any], Callable[..., Any]]] = {
    torch.Generator: (torch.Generator.get_state, torch.Generator.set_state),
    random.Random: (random.Random.getstate, random.Random.setstate),
    np.random.RandomState: (np.random.RandomState.get_state, np.random.RandomState.set_state),
    np.random.Generator: (lambda rng: rng.bit_generator.state, lambda rng, s: setattr(rng.bit_generator, "state", s)),
}

_VALUES = (Number, str, bytes, bytearray, range, np.generic, torch.device, PurePath, date, timedelta)
_SINGLETONS = (Enum, type, ModuleType, torch.dtype)
RESOURCES = (logging.Logger, io.IOBase)  # All copies of a model share these.
_NOT_OBJECTS = (Tensor, np.ndarray, partial, tuple, set, *CONTAINERS, *GENERATORS, *RESOURCES, *_VALUES, *_SINGLETONS)
_HOOK_TABLES = [key for key in vars(nn.Module()) if key.startswith("_forward")]
# The weights belong to the replica, and the runtime installs hooks and these methods in each view.
_NOT_STATE = {*vars(nn.Module()), "forward", "flatten_parameters", "_compiled_call_impl"}
_NOT_STATE -= {"training", "_buffers", "_non_persistent_buffers_set", "_modules"}

Path = tuple[Any, ...]  # The name of a module, then attribute names, indices and keys.


class Part(NamedTuple):
    """The name of a module, parameter or buffer, which means another object in each copy of the model."""

    name: str


class Change(NamedTuple):
    """One difference between two copies of a model.

    Attributes:
        kind: "set" or "delete" for an attribute or an item, "copy" for the values of a tensor, "extend" or "refill"
            for the items of a container, or "hooks" for the forward hooks of a module.
        path: The location of the attribute, item or container.
        value: The new value, the new items or the module with the hooks. It is not a copy.
    """

    kind: str
    path: Path
    value: Any = None


class ModelCopy:
    """A copy of a model, with the names that its parts had before any pass.

    Attributes:
        parts: The modules, parameters and buffers by name.
        names: The `Part` of each of them, by ``id``.
        modules: The modules whose attributes can be compared, by name.
        originals: The objects that the attributes had before any pass, by ``id``, with each tensor's version. Only
            these belong to this copy alone. A later tensor may be a slice of the dataset, for example.
        device: The device that it computes on. Default: that of the first parameter.
    """

    def __init__(self, model: nn.Module, device: torch.device | None = None) -> None:
        self.model = model
        self.parts: dict[str, Any] = dict([*model.named_modules(), *model.named_parameters(), *model.named_buffers()])
        self.names = {id(part): Part(name) for name, part in self.parts.items()}
        self.modules = {
            name: module
            for name, module in model.named_modules()
            if not isinstance(module, torch.jit.ScriptModule) and "_orig_mod" not in module._modules
        }
        self.device = device or next(model.parameters()).device
        self.originals = self._find_originals()

    def _find_originals(self) -> dict[int, tuple[Any, int]]:
        found: dict[int, tuple[Any, int]] = {}
        pending = [vars(m)[key] for m in self.modules.values() for key in vars(m).keys() - _NOT_STATE]
        for value in pending:
            if not isinstance(value, _VALUES) and id(value) not in found and id(value) not in self.names:
                found[id(value)] = value, _get_version(value)
                if isinstance(value, (tuple, *CONTAINERS)):
                    pending += value.values() if isinstance(value, dict) else value
                elif has_attributes(value):
                    pending += get_attributes(value).values()
        return found

    def is_weight_view(self, value: Any) -> bool:
        """Return whether a value shares the memory of a trainable parameter. A copy of it would become stale."""
        weights = (part for part in self.parts.values() if isinstance(part, nn.Parameter) and part.requires_grad)
        return is_plain_tensor(value) and any(is_alias(value, each) for each in weights)

    def duplicate(self, device: torch.device) -> ModelCopy:
        """Return a copy of an unchanged model that shares its weights and buffers, to hold state only."""
        tensors = {id(part): part for part in self.parts.values() if isinstance(part, Tensor)}
        return ModelCopy(copy_model(self.model, memo=tensors), device)

    def get_items(self, container: Any) -> tuple[Sequence[Any], list[Any]]:
        """Return the keys or indices of a container, and its values. Another thread may be changing it."""
        if not isinstance(container, dict):
            values = list(container)
            return range(len(values)), values
        items = dict(container)
        return list(map(self.names.get, map(id, items), items)), list(items.values())

    def get_keys(self, members: Iterable[Any]) -> set[Any]:
        """Return the members of a set, with each of the model's parts replaced by its name."""
        return {self.names.get(id(member), member) for member in list(members)}

    def get(self, owner: Any, key: Any) -> Any:
        """Return an item of a container or an attribute of another object, or `MISSING`."""
        if isinstance(owner, (list, deque, tuple)):
            return owner[key] if isinstance(key, int) and key < len(owner) else MISSING
        members = owner if isinstance(owner, dict) else get_attributes(owner)
        return members.get(self.parts[key.name] if type(key) is Part else key, MISSING)

    def find(self, path: Path) -> Any:
        """Return the value at a path, or `MISSING`."""
        value = self.parts.get(path[0], MISSING)
        for key in path[1:]:
            value = self.get(value, key)
        return value


def _get_version(value: Any) -> int:
    return int(value._version) if isinstance(value, Tensor) and not value.is_inference() else 0


def is_plain_tensor(value: Any) -> bool:
    """Return whether a value is an ordinary dense tensor. One that a pass has stored inside ``vmap`` cannot be read."""
    if type(value) not in (Tensor, nn.Parameter) or torch._C._functorch.is_functorch_wrapped_tensor(value):
        return False
    return value.layout == torch.strided and not (value.is_quantized or value.is_meta or value.is_nested)


def has_attributes(value: Any) -> bool:
    """Return whether an object consists of its attributes, as a dataclass does, but not a function or a tensor."""
    is_object = hasattr(value, "__dict__") or hasattr(value, "__slots__")
    return is_object and not isinstance(value, _NOT_OBJECTS) and not inspect.isroutine(value)


def get_attributes(owner: Any) -> dict[str, Any]:
    """Return a new dict with an object's attributes."""
    if hasattr(owner, "__dict__"):
        return dict(vars(owner))
    slots = [key for key in getattr(owner, "__slots__", ()) if key != "__weakref__"]
    return {key: getattr(owner, key) for key in slots if hasattr(owner, key)}


def set_attribute(owner: Any, key: str, value: Any) -> None:
    """Set an attribute without calling the code of the object's class."""
    if hasattr(owner, "__dict__"):
        vars(owner)[key] = value
    else:
        object.__setattr__(owner, key, value)


def find_changes(
    before: ModelCopy, after: ModelCopy, select: Callable[[Path], bool] = bool, watched: Container[Path] | None = None
) -> list[Change]:
    """Return the changes that turn the state of ``before`` into that of ``after``.

    Args:
        before: The copy to compare with.
        after: The copy that may have changed.
        select: Predicate that says which attributes to compare, given the names of a module and its attribute.
        watched: Makes the comparison quick, so that it can follow every pass. Outside these attributes, large values
            are only compared in size. Of a long list that has grown, only the new items count.
    """
    comparison = _Comparison(before, after)
    comparison.trusts_logs = watched is not None
    for name, old in before.modules.items():
        new = after.modules[name]
        olds, news = vars(old), vars(new).copy()
        for key in sorted(key for key in {*olds, *news} - _NOT_STATE if olds.get(key, MISSING) is not news.get(key)):
            if select(path := (name, key)):
                comparison.is_quick = watched is not None and path not in watched
                comparison.add(olds.get(key, MISSING), news.get(key, MISSING), path)
        if len(list_hooks(old)) != len(list_hooks(new)) and select((name, "hooks")):
            comparison.changes.append(Change("hooks", (name, "hooks"), new))
    return comparison.changes


def list_hooks(module: nn.Module) -> list[int]:
    """Return the keys of the forward hooks that the user's code has registered on a module."""
    hooks = (*module._forward_pre_hooks.items(), *module._forward_hooks.items())
    return [key for key, hook in hooks if not _is_runtime_hook(getattr(hook, "func", hook))]


def _is_runtime_hook(function: Any) -> bool:
    folders = ("minilayup.runtime.", "minilayup.methods.", "minilayup.loops.", "minilayup.trainer.")
    return str(getattr(function, "__module__", "")).startswith(folders)


class _Comparison:
    """A comparison of two copies, which collects their differences in ``changes``."""

    def __init__(self, before: ModelCopy, after: ModelCopy) -> None:
        self.changes: list[Change] = []
        self.is_quick = False
        self.trusts_logs = False
        self._before = before
        self._after = after
        self._partners: dict[int, Any] = {}  # The object that each object of either copy has been compared with.

    def add(self, old: Any, new: Any, path: Path) -> None:
        """Add the differences between two values."""
        if old is new:
            return
        old_part, new_part = self._before.names.get(id(old)), self._after.names.get(id(new))
        if new is MISSING:
            self.changes.append(Change("delete", path))
        elif old_part or new_part:
            self._set_unless(old_part == new_part, new, path)
        elif type(old) is not type(new):
            self._set_unless(False, new, path)
        elif isinstance(new, CONTAINERS) or has_attributes(new) or self._is_in_place(old, new):
            self._add_mutable(old, new, path)
        elif isinstance(new, tuple):
            self._add_tuple(old, new, path)
        else:
            self._set_unless(self._is_equal(old, new), new, path)

    def _set_unless(self, is_equal: bool, new: Any, path: Path) -> None:
        if not is_equal and not (len(path) == 2 and self._after.is_weight_view(new)):  # Each copy builds its own view.
            self.changes.append(Change("set", path, new))

    def _are_originals(self, old: Any, new: Any) -> bool:
        return id(old) in self._before.originals and id(new) in self._after.originals

    def _is_in_place(self, old: Any, new: Any) -> bool:
        """Return whether two tensors can differ only through in-place operations, which other attributes see too."""
        return is_plain_tensor(new) and self._are_originals(old, new) and _get_format(old) == _get_format(new)

    def _add_mutable(self, old: Any, new: Any, path: Path) -> None:
        """Compare the contents of two objects once, although several attributes may refer to them."""
        if id(old) in self._partners or id(new) in self._partners:
            return self._set_unless(self._partners.get(id(old)) is new, new, path)
        self._partners[id(old)], self._partners[id(new)] = new, old
        if isinstance(new, CONTAINERS):
            return self._add_items(old, new, path) if old or new else None
        if isinstance(new, Tensor):
            is_untouched = self._after.originals[id(new)][1] == _get_version(new)
            if not (self.is_quick and is_untouched and new.numel() > LARGE) and not self._is_equal(old, new):
                self.changes.append(Change("copy", path, new))
            return None
        olds, news = get_attributes(old), get_attributes(new)
        for key in olds | news:
            self.add(olds.get(key, MISSING), news.get(key, MISSING), (*path, key))

    def _add_items(self, old: Any, new: Any, path: Path) -> None:
        is_long = len(new) > LOG_LENGTH
        if is_long and self.is_quick and len(old) == len(new):
            return
        if self.trusts_logs and type(new) is list and LARGE < len(old) < len(new) and old[-1] is new[len(old) - 1]:
            return self.changes.append(Change("extend", path, new[len(old) :]))
        old_keys, olds = self._before.get_items(old)
        keys, news = self._after.get_items(new)
        start = len(olds)

        is_continued = keys[:start] == old_keys
        if is_continued and is_long and olds:
            # A shared item hides its changes. Those of a growing log are not looked for, which keeps this cheap.
            is_hidden = start == len(news) and _has_mutable_item(list(compress(news, map(is_, olds, news))))
            is_window = not self._are_originals(olds[0], news[0]) and not self._has_same_state(olds[0], news[0])
            is_continued = not is_hidden and not is_window
        if is_continued:
            for index in compress(count(), map(is_not, olds, news)):
                pair, item_path = (olds[index], news[index]), (*path, keys[index])
                if not is_long or self._are_originals(*pair):
                    self.add(*pair, item_path)
                else:  # The old item may be shared, so it must not be changed in place.
                    self._set_unless(self._has_same_state(*pair), pair[1], item_path)
        else:
            start = 0
        if start < len(news) or not is_continued:
            items = dict(zip(keys[start:], news[start:])) if isinstance(new, dict) else news[start:]
            self.changes.append(Change("extend" if is_continued else "refill", path, items))

    def _add_tuple(self, old: tuple[Any, ...], new: tuple[Any, ...], path: Path) -> None:
        """Keep the changes inside a tuple's items, unless the tuple itself must be replaced."""
        start = len(self.changes)
        for index, pair in enumerate(zip(old, new)):
            self.add(*pair, (*path, index))
        is_replaced = any(c.kind == "set" and len(c.path) == len(path) + 1 for c in islice(self.changes, start, None))
        if is_replaced or len(old) != len(new):
            self.changes[start:] = [Change("set", path, new)]

    def _has_same_state(self, old: Any, new: Any) -> bool:
        comparison = _Comparison(self._before, self._after)
        comparison.add(old, new, ())
        return not comparison.changes

    def _is_equal(self, old: Any, new: Any) -> bool:
        """Compare two values of one type. Those that cannot be read are equal unless one has been replaced."""
        if is_plain_tensor(old) and is_plain_tensor(new):
            return _get_format(old) == _get_format(new) and torch.equal(_get_bits(old), _get_bits(new))
        if isinstance(new, np.ndarray):
            if (old.shape, old.dtype) != (new.shape, new.dtype):
                return False
            is_skipped = new.dtype.hasobject or (self.is_quick and new.size > LARGE)
            return is_skipped or np.array_equal(old, new, equal_nan=new.dtype.kind in "fc")
        if type(new) in GENERATORS:
            return self._has_same_state(*map(GENERATORS[type(new)][0], (old, new)))
        if isinstance(new, _SINGLETONS):
            return False
        if callable(new):  # Each copy has its own bound methods and closures.
            return all(getattr(old, key, None) == getattr(new, key, None) for key in ("__name__", "__code__"))
        if isinstance(new, Set):
            return self._before.get_keys(old) == self._after.get_keys(new)
        if isinstance(new, _VALUES):
            return bool(old == new) or str(old) == str(new) == "nan"
        return self._are_originals(old, new)


def _has_mutable_item(items: list[Any]) -> bool:
    one_per_type = dict(zip(map(type, items), items)).values()
    return any(isinstance(item, (Tensor, np.ndarray, *CONTAINERS)) or has_attributes(item) for item in one_per_type)


def _get_format(tensor: Tensor) -> tuple[Any, ...]:
    return tensor.shape, tensor.dtype, tensor.device


def _get_bits(tensor: Tensor) -> Tensor:
    """Return a tensor's memory as integers, in which a NaN equals itself."""
    values = tensor.detach().resolve_conj().resolve_neg().contiguous().view(-1)
    return values.view(torch.int32 if tensor.itemsize % 4 == 0 else torch.uint8)


def wrap_tensor(values: Tensor, is_parameter: bool, requires_grad: bool) -> Tensor:
    """Return a leaf tensor or a parameter with the given values."""
    return nn.Parameter(values, requires_grad) if is_parameter else values.requires_grad_(requires_grad)


class Copier:
    """A function that copies values from one copy of a model, so that they refer to the parts of another."""

    def __init__(self, source: ModelCopy, target: ModelCopy) -> None:
        self._target = target
        self._memo = {id(part): target.parts[name] for name, part in source.parts.items()}

    def __call__(self, value: Any) -> Any:
        if id(value) not in self._memo:
            self._memo[id(value)] = self._copy(value)
        return self._memo[id(value)]

    def _copy(self, value: Any) -> Any:
        if type(value) is Part:
            return self._target.parts[value.name]
        if is_plain_tensor(value):
            if is_gpu(value.device):  # Another view's stream owns this memory.
                value.record_stream(get_current_stream(value.device))
            result = value.detach().to(value.device if value.is_cpu else self._target.device, copy=True)
            return wrap_tensor(result, type(value) is nn.Parameter, value.requires_grad and value.is_leaf)
        if isinstance(value, (np.ndarray, bytearray, *GENERATORS)):
            return copy.deepcopy(value)
        if isinstance(value, (set, frozenset)):
            return type(value)(self._memo.get(id(member), member) for member in list(value))
        if isinstance(value, tuple):
            return getattr(value, "_make", type(value))(map(self, value))
        if inspect.isroutine(value) or isinstance(value, partial):
            return rebind(value, self._memo)
        if not isinstance(value, CONTAINERS) and not has_attributes(value):
            return value

        try:
            result = self._memo[id(value)] = copy.copy(value)
        except TypeError:  # An open file, for example, which the copies then share.
            return value
        if isinstance(value, CONTAINERS):
            result.clear()
            self._extend(result, value)
        elif result is not value:
            for key, item in get_attributes(value).items():
                set_attribute(result, key, self(item))
        return result

    def _extend(self, container: Any, items: Any) -> None:
        is_shared = len(container) + len(items) > LOG_LENGTH
        if isinstance(container, dict):
            for key, item in list(items.items()):
                container[self(key) if type(key) is Part or id(key) in self._memo else key] = (
                    item if is_shared else self(item)
                )
        else:
            container.extend(items if is_shared else map(self, list(items)))

    def apply(self, changes: Iterable[Change]) -> None:
        """Make changes to the target, in place, so that its attributes and hooks keep referring to the same objects."""
        for kind, path, value in changes:
            owner, key = self._target.find(path[:-1]), path[-1]
            if kind == "hooks":
                self._replace_hooks(owner, value)
            elif kind == "copy":
                with torch.no_grad():  # Unlike .data, this increments the version.
                    self._target.get(owner, key).copy_(self(value))
            elif kind in ("extend", "refill"):
                container = self._target.get(owner, key)
                if kind == "refill":
                    container.clear()
                self._extend(container, value)
            elif kind == "delete":
                getattr(owner, "__dict__", {}).pop(key, None)
            elif isinstance(owner, CONTAINERS):
                owner[self(key) if type(key) is Part else key] = self(value)
            else:
                set_attribute(owner, key, self(value))

    def _replace_hooks(self, module: nn.Module, source: nn.Module) -> None:
        removed, added = list_hooks(module), list_hooks(source)
        for name in _HOOK_TABLES:
            table = vars(module)[name]
            for key in removed:
                table.pop(key, None)
            table.update({key: self(hook) for key, hook in vars(source)[name].items() if key in added})


def transfer(before: ModelCopy, after: ModelCopy, target: ModelCopy) -> None:
    """Give ``target``, whose state equals that of ``before``, the state of ``after``."""
    Copier(after, target).apply(find_changes(before, after))
