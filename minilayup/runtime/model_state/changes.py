"""Finding the state in which two copies of a model differ, and transferring it to another copy."""

import inspect
import io
import logging
import pickle
import random
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence, Set
from datetime import date, timedelta
from enum import Enum
from functools import cached_property
from itertools import compress, count, islice
from numbers import Number
from operator import is_, is_not
from pathlib import PurePath
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from ...core.support.model_state.attributes import (
    MISSING,
    NOT_STATE,
    Kind,
    Location,
    ModelCopy,
    classify,
    get_attributes,
    set_attribute,
)
from ...core.support.model_state.copier import Copier, IndependentCopier, are_items_shared, has_destructor
from ...core.support.model_state.tensors import are_identical, clone, is_plain_tensor
from ...weights.copying import copy_model, hash_tensors, rebind
from ...weights.hooks import is_own_hook

CONTAINERS = (list, deque, dict)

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
HOOK_TABLES = [key for key in vars(nn.Module()) if key.startswith("_forward")]
_NOT_STATE = {*vars(nn.Module()), *NOT_STATE}  # Forward hooks are compared separately.
_NOT_STATE -= {"training", "_buffers", "_non_persistent_buffers_set", "_modules"}


class PartName(NamedTuple):
    """The name of a module, parameter or buffer, which means another object in each copy of the model."""

    name: str


class Change(NamedTuple):
    """One difference between two copies of a model.

    Attributes:
        kind: "set" or "delete" for an attribute or an item, "copy" for the values of a tensor or an array, "extend" or
            "refill" for the items of a container, or "hooks" for the forward hooks of a module.
        location: The location of the attribute, item or container.
        value: The new value, the new items or the module with the hooks. It is not a copy.
    """

    kind: str
    location: Location
    value: Any = None


class ComparableCopy(ModelCopy):
    """A copy of a model that can be compared with another. ``device`` defaults to that of its first parameter."""

    def __init__(self, model: nn.Module, device: torch.device | None = None) -> None:
        super().__init__(model)
        self.device = device or next(model.parameters()).device

    @cached_property
    def keys(self) -> dict[int, PartName]:
        """The `PartName` of each module, parameter and buffer, by its ``id``."""
        return {key: PartName(name) for key, name in self.names.items()}

    def is_weight_view(self, value: Any) -> bool:
        """Return whether a value shares the memory of a trainable parameter. A copy of it would become stale."""
        base = self.find_base(value) if is_plain_tensor(value) else None
        return base is not None and id(base) in self.names and base.requires_grad

    def duplicate(self, device: torch.device) -> ComparableCopy:
        """Return a copy of an unchanged model that shares its weights and buffers, to hold state only."""
        tensors = {id(part): part for part in self.parts.values() if isinstance(part, Tensor)}
        return ComparableCopy(copy_model(self.model, memo=tensors), device)

    def get_items(self, container: Any) -> tuple[Sequence[Any], list[Any]]:
        """Return the keys or indices of a container, and its values. Another thread may be changing it."""
        if not isinstance(container, dict):
            values = list(container)
            return range(len(values)), values
        items = dict(container)
        return list(map(self.keys.get, map(id, items), items)), list(items.values())

    def get_keys(self, members: Iterable[Any]) -> set[Any]:
        """Return the members of a set, with each of the model's parts replaced by its name."""
        return {self.keys.get(id(member), member) for member in list(members)}

    def get(self, owner: Any, key: Any) -> Any:
        """Return an item of a container or an attribute of another object, or `MISSING`."""
        if isinstance(owner, (list, deque, tuple)):
            return owner[key] if isinstance(key, int) and key < len(owner) else MISSING
        members = owner if isinstance(owner, dict) else get_attributes(owner)
        return members.get(self.parts[key.name] if type(key) is PartName else key, MISSING)

    def find(self, location: Location) -> Any:
        """Return the value at a location, or `MISSING`."""
        value = self.parts.get(location[0], MISSING)
        for key in location[1:]:
            value = self.get(value, key)
        return value


def has_attributes(value: Any) -> bool:
    """Return whether an object consists of its attributes, as a dataclass does, but not a function or a tensor."""
    return classify(value) is Kind.OBJECT


def find_changes(before: ComparableCopy, after: ComparableCopy) -> list[Change]:
    """Return the changes that turn the state of ``before`` into that of ``after``."""
    comparison = _Comparison(before, after)
    for name, old in before.modules.items():
        new = after.modules[name]
        olds, news = vars(old), vars(new).copy()
        for key in sorted({*olds, *news} - _NOT_STATE):
            comparison.add(olds.get(key, MISSING), news.get(key, MISSING), (name, key))
        if len(list_hooks(old)) != len(list_hooks(new)):
            comparison.changes.append(Change("hooks", (name, "hooks"), new))
    return comparison.changes


def list_hooks(module: nn.Module) -> list[int]:
    """Return the keys of the forward hooks that the user's code has registered on a module."""
    hooks = (*module._forward_pre_hooks.items(), *module._forward_hooks.items())
    return [key for key, hook in hooks if not is_own_hook(hook)]


class _Comparison:
    """A comparison of two copies, which collects their differences in ``changes``."""

    def __init__(self, before: ComparableCopy, after: ComparableCopy) -> None:
        self.changes: list[Change] = []
        self._before = before
        self._after = after
        self._partners: dict[int, Any] = {}  # The object that each object of either copy has been compared with.

    def add(self, old: Any, new: Any, location: Location) -> None:
        """Add the differences between two values."""
        if old is new:
            return
        old_part, new_part = self._before.names.get(id(old)), self._after.names.get(id(new))
        if new is MISSING:
            self.changes.append(Change("delete", location))
        elif old_part is not None or new_part is not None:
            self._set_unless(old_part == new_part, new, location)
        elif type(old) is not type(new):
            self._set_unless(False, new, location)
        elif isinstance(new, CONTAINERS) or has_attributes(new) or self._is_in_place(old, new):
            self._add_mutable(old, new, location)
        elif isinstance(new, tuple):
            self._add_tuple(old, new, location)
        else:
            self._set_unless(self._is_equal(old, new), new, location)

    def _set_unless(self, is_equal: bool, new: Any, location: Location) -> None:
        if is_equal:
            return
        is_weight_view = len(location) == 2 and self._after.is_weight_view(new)  # Each copy builds its own.
        if not is_weight_view:
            self.changes.append(Change("set", location, new))

    def _are_originals(self, old: Any, new: Any) -> bool:
        return id(old) in self._before.locations and id(new) in self._after.locations

    def _is_in_place(self, old: Any, new: Any) -> bool:
        """Return whether two tensors or arrays differ at most through in-place operations, which aliases see too."""
        has_values = classify(new) in (Kind.TENSOR, Kind.ARRAY)
        return has_values and self._are_originals(old, new) and _get_format(old) == _get_format(new)

    def _add_mutable(self, old: Any, new: Any, location: Location) -> None:
        """Compare the contents of two objects once, although several attributes may refer to them."""
        if id(old) in self._partners or id(new) in self._partners:
            return self._set_unless(self._partners.get(id(old)) is new, new, location)
        self._partners[id(old)], self._partners[id(new)] = new, old
        if isinstance(new, CONTAINERS):
            return self._add_items(old, new, location) if old or new else None
        if isinstance(new, (Tensor, np.ndarray)):
            if not self._is_equal(old, new):
                self.changes.append(Change("copy", location, new))
            return None
        olds, news = get_attributes(old), get_attributes(new)
        for key in olds | news:
            self.add(olds.get(key, MISSING), news.get(key, MISSING), (*location, key))

    def _add_items(self, old: Any, new: Any, location: Location) -> None:
        old_keys, olds = self._before.get_items(old)
        keys, news = self._after.get_items(new)
        start = len(olds)
        is_long = are_items_shared(news)

        is_continued = keys[:start] == old_keys
        if is_continued and is_long and olds:
            # A shared item hides its changes. Those of a growing log are not looked for, which keeps this cheap.
            is_hidden = start == len(news) and _has_mutable_item(list(compress(news, map(is_, olds, news))))
            is_window = not self._are_originals(olds[0], news[0]) and not self._has_same_state(olds[0], news[0])
            is_continued = not is_hidden and not is_window
        if is_continued:
            for index in compress(count(), map(is_not, olds, news)):
                pair, item_location = (olds[index], news[index]), (*location, keys[index])
                if not is_long or self._are_originals(*pair):
                    self.add(*pair, item_location)
                else:  # The old item may be shared, so it must not be changed in place.
                    self._set_unless(self._has_same_state(*pair), pair[1], item_location)
        else:
            start = 0
        if start < len(news) or not is_continued:
            items = dict(zip(keys[start:], news[start:])) if isinstance(new, dict) else news[start:]
            self.changes.append(Change("extend" if is_continued else "refill", location, items))

    def _add_tuple(self, old: tuple[Any, ...], new: tuple[Any, ...], location: Location) -> None:
        """Keep the changes inside a tuple's items, unless the tuple itself must be replaced."""
        start = len(self.changes)
        for index, pair in enumerate(zip(old, new)):
            self.add(*pair, (*location, index))
        is_replaced = any(
            c.kind == "set" and len(c.location) == len(location) + 1 for c in islice(self.changes, start, None)
        )
        if is_replaced or len(old) != len(new):
            self.changes[start:] = [Change("set", location, new)]

    def _has_same_state(self, old: Any, new: Any) -> bool:
        comparison = _Comparison(self._before, self._after)
        comparison.add(old, new, ())
        return not comparison.changes

    def _is_equal(self, old: Any, new: Any) -> bool:
        """Compare two values of one type."""
        if {classify(old), classify(new)} <= {Kind.TENSOR, Kind.ARRAY}:
            return are_identical(old, new)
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
        return self._are_originals(old, new) if isinstance(new, Tensor) else self._has_same_pickle(old, new)

    def _has_same_pickle(self, old: Any, new: Any) -> bool:
        """Compare objects that only they themselves can read. If they refuse, only a replacement is a change."""
        try:
            return _pickle(old) == _pickle(new)
        except Exception:  # Classes refuse in many ways.
            return self._are_originals(old, new)


def _has_mutable_item(items: list[Any]) -> bool:
    one_per_type = dict(zip(map(type, items), items)).values()
    return any(isinstance(item, (Tensor, np.ndarray, *CONTAINERS)) or has_attributes(item) for item in one_per_type)


def _get_format(tensor: Any) -> tuple[Any, ...]:
    return tensor.shape, tensor.dtype, tensor.device


class _ValuePickler(pickle.Pickler):
    """A pickler that describes a tensor by its values. Its own pickle contains an address."""

    def persistent_id(self, value: Any) -> str | None:
        if not isinstance(value, Tensor):
            return None
        return hash_tensors([value])[0] if is_plain_tensor(value) else "tensor"


def _pickle(value: Any) -> bytes:
    file = io.BytesIO()
    _ValuePickler(file).dump(value)
    return file.getvalue()


class DeviceCopier(Copier):
    """The core's copier, for a target that may be on another device."""

    source: ComparableCopy
    target: ComparableCopy

    def __call__(self, value: Any) -> Any:
        if type(value) is torch.device and value == self.source.device:
            return self.target.device
        return self.target.parts[value.name] if type(value) is PartName else super().__call__(value)

    def _redirect(self, value: Any, depth: int = 4) -> Any:
        result = super()._redirect(value, depth)
        return rebind(result, self._map_parts()) if inspect.isroutine(result) else result  # Also looks inside objects.

    def _copy_new_tensor(self, tensor: Tensor) -> Tensor:
        if tensor.is_cpu or tensor.device == self.target.device:
            return super()._copy_new_tensor(tensor)
        return clone(tensor, self.target.device)


class ChangeCopier(DeviceCopier, IndependentCopier):
    """A copier that applies the changes which `find_changes` has found in its source."""

    def _find_counterpart(self, value: Any) -> None:
        """Return None, because a `Change` says what to change in place."""

    def _may_own_resource(self, value: Any) -> bool:
        return has_destructor(value)  # Later changes are made to the copy's attributes, so it needs its own.

    def _copy_items(self, items: Collection[Any], container: Any) -> Any:
        is_shareable = isinstance(container, CONTAINERS)  # A comparison expects shared items only there.
        return super()._copy_items(items, container) if is_shareable else list(map(self, items))

    def _extend(self, container: Any, items: Any) -> None:
        if isinstance(container, dict):
            is_shared = are_items_shared([*container.values(), *items.values()])
            for key, item in list(items.items()):
                key = self(key) if type(key) is PartName else key
                container[key] = item if is_shared else self(item)
        else:
            container.extend(items if are_items_shared([*container, *items]) else map(self, items))

    def apply(self, changes: Iterable[Change]) -> None:
        """Make changes to the target, in place, so that its attributes and hooks keep referring to the same objects."""
        for kind, location, value in changes:
            owner, key = self.target.find(location[:-1]), location[-1]
            if kind == "hooks":
                self._replace_hooks(owner, value)
            elif kind == "copy":
                with torch.no_grad():  # Unlike .data, this increments the version.
                    self.target.get(owner, key)[...] = self(value)
            elif kind in ("extend", "refill"):
                container = self.target.get(owner, key)
                if kind == "refill":
                    container.clear()
                self._extend(container, value)
            elif kind == "delete":
                getattr(owner, "__dict__", {}).pop(key, None)
            elif isinstance(owner, CONTAINERS):
                owner[self(key) if type(key) is PartName else key] = self(value)
            else:
                set_attribute(owner, key, self(value))

    def _replace_hooks(self, module: nn.Module, source: nn.Module) -> None:
        removed, added = list_hooks(module), list_hooks(source)
        for name in HOOK_TABLES:
            table = vars(module)[name]
            for key in removed:
                table.pop(key, None)
            table.update({key: self(hook) for key, hook in vars(source)[name].items() if key in added})


def transfer(before: ComparableCopy, after: ComparableCopy, target: ComparableCopy) -> None:
    """Give ``target``, whose state equals that of ``before``, the state of ``after``."""
    ChangeCopier(after, target).apply(find_changes(before, after))
