"""Copying attributes from one copy of a model to another."""

import copy
import weakref
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable
from functools import partial
from itertools import islice
from operator import is_
from types import FunctionType
from typing import Any

from torch import Tensor, UntypedStorage

from ...gpu import get_current_stream, is_gpu
from .attributes import (
    LARGE_BYTES,
    MISSING,
    Attribute,
    Kind,
    ModelCopy,
    classify,
    get_attributes,
    get_members,
    rebuild_group,
    set_attribute,
    split_group,
)
from .closures import rebind_function
from .tensors import clone, clone_storage, get_layout, get_version, rebase, wrap_like

LOG_LENGTH = 64  # A longer container may be a log.


def are_items_shared(items: Collection[Any]) -> bool:
    """Return whether the copies of a container share its items, because they are too many or too large to copy."""
    if len(items) > LOG_LENGTH:
        return True
    arrays = [item for item in list(items) if classify(item) is Kind.ARRAY]
    return sum(array.nbytes for array in arrays) > LARGE_BYTES


class Copier:
    """A function that copies a value of the model ``source``, for the model ``target`` to continue training with.

    An object that ``source`` had before any pass is copied into its counterpart in ``target``, so hooks and other
    attributes keep referring to it. An opaque object, such as a file or a random generator, is passed on as it is.
    So is any other object for which ``is_shared`` returns True.
    """

    def __init__(self, source: ModelCopy, target: ModelCopy, is_shared: Callable[[Any], bool] | None = None) -> None:
        source.add_empty_tables()
        target.add_empty_tables()
        self.source = source
        self.target = target
        self._is_shared = is_shared
        self._copies: dict[int, Any] = {}  # Several attributes may refer to one object.
        self._copied: list[Any] = []  # Keeps those ids in use.
        self._storages: dict[UntypedStorage, UntypedStorage] = {}  # Several tensors may refer to one storage.

    def copy_attributes(self, attributes: Iterable[Attribute]) -> None:
        """Give the target copies of some attributes. Hooks come last, because they may refer to the others."""
        for name, key in sorted(attributes, key=lambda attribute: attribute[1].endswith("_hooks")):
            value = vars(self.source.modules[name]).get(key, MISSING)
            values = vars(self.target.modules[name])
            if value is MISSING:
                values.pop(key, None)
            else:
                values[key] = self(value)

    def __call__(self, value: Any) -> Any:
        kind = classify(value)
        if kind is Kind.CONSTANT:
            return value
        if id(value) in self.source.names:
            return self.target.parts[self.source.names[id(value)]]
        if id(value) not in self._copies:
            is_shared = self._is_shared is not None and self._is_shared(value)
            self._copied.append(value)
            self._copies[id(value)] = value if is_shared else self._copy(value, kind)
        return self._copies[id(value)]

    def _copy(self, value: Any, kind: Kind) -> Any:
        counterpart = self._find_counterpart(value)
        if counterpart is value:  # Its class does not want copies.
            return value
        match kind:
            case Kind.REFERENCE:
                return self._redirect(value) if counterpart is None else counterpart
            case Kind.GROUP:
                return self._copy_group(value)
            case Kind.CONTAINER | Kind.OBJECT:
                return self._copy_object(value, counterpart)
            case Kind.TENSOR:
                return self._copy_tensor(value, counterpart)
            case Kind.ARRAY:
                return self._copy_array(value, counterpart)
        return self._copy_opaque(value)

    def _find_counterpart(self, value: Any) -> Any:
        """Return the object that the target had before any pass in the place of this one, or None."""
        location = self.source.locations.get(id(value), ())
        counterpart = self.target.originals.get(location)
        return counterpart if type(counterpart) is type(value) else None

    def _map_parts(self) -> dict[int, Any]:
        """Return the target's parts by the ``id`` of the source's."""
        return {id(part): self.target.parts[name] for name, part in self.source.parts.items()}

    def _redirect(self, value: Any, depth: int = 4) -> Any:
        """Return a value that refers to the target's objects instead of the source's, without copying any of them.

        This is for keys and closures, which may also refer to objects outside the model, such as a global list.
        """
        if id(value) in self._copies:
            return self._copies[id(value)]
        if id(value) in self.source.locations and not (self._is_shared and self._is_shared(value)):
            return self.target.originals.get(self.source.locations[id(value)], value)
        if depth == 0:  # A function can refer to itself.
            return value

        redirect = partial(self._redirect, depth=depth - 1)
        if type(value) is FunctionType:
            return rebind_function(value, redirect, redirect)
        if type(value) is weakref.ref and redirect(value()) is not value():  # As in the handle of a hook.
            return weakref.ref(redirect(value()))
        if classify(value) is Kind.GROUP:
            members = split_group(value)
            return _rebuild_if_different(value, members, list(map(redirect, members)))
        return value

    def _copy_opaque(self, value: Any) -> Any:
        return value

    def _copy_group(self, group: Any) -> Any:
        members = split_group(group)
        return _rebuild_if_different(group, members, self._copy_items(members, group))

    # Containers and other objects

    def _copy_object(self, value: Any, counterpart: Any) -> Any:
        result = counterpart
        if result is None:
            if self._may_own_resource(value):
                return self._copy_opaque(value)
            try:
                result = copy.copy(value)
            except Exception:  # Classes refuse in many ways. Such an object is passed on as it is.
                return value
            if result is value:
                return value

        self._copies[id(value)] = result  # Its members may refer back to it.
        if classify(value) is Kind.CONTAINER:
            self._fill(result, value)
        attributes = get_attributes(value)
        for name in get_attributes(result).keys() - attributes.keys():
            object.__delattr__(result, name)
        for name, member in attributes.items():
            set_attribute(result, name, self(member))
        return result

    def _may_own_resource(self, value: Any) -> bool:
        """Return whether a new object may own a resource, as a writer owns its file and its thread."""
        if classify(value) is not Kind.OBJECT:
            return False
        pending = [value]
        seen = set()
        has_opaque = False
        has_part = False
        while pending:
            member = pending.pop()
            kind = classify(member)
            is_long = kind is Kind.CONTAINER and len(member) > LOG_LENGTH
            has_part |= id(member) in self.source.names
            if id(member) in seen or id(member) in self.source.locations or is_long:
                continue
            has_opaque |= kind is Kind.OPAQUE and not isinstance(member, Tensor)
            has_opaque |= has_destructor(member)
            seen.add(id(member))
            pending += get_members(member).values()
        return has_destructor(value) or (has_opaque and not has_part)  # Each view needs its own way to its parts.

    def _fill(self, result: Any, container: Any) -> None:
        """Give a container copies of the items of another. A subclass may forbid changes, so this uses its base."""
        if isinstance(container, dict):
            _refill_dict(result, self._copy_pairs(container))
        elif isinstance(container, set):
            members = set(container)
            set.clear(result)
            set.update(result, map(self._redirect, members) if self._has_originals(members) else members)
        else:
            values = self._copy_items(container, container)
            base: Any = deque if isinstance(container, deque) else list
            base.clear(result)
            base.extend(result, values)

    def _copy_pairs(self, container: dict[Any, Any]) -> dict[Any, Any]:
        """Copy the values of a dict. Its keys are only redirected, because a copy of a key might not equal it."""
        pairs = dict(container.items()) if isinstance(container, OrderedDict) else dict.copy(container)
        values = pairs.values()
        copies = self._copy_items(values, container)
        if self._has_originals(pairs.keys()):
            return dict(zip(map(self._redirect, pairs), copies))
        return pairs if copies is values else dict(zip(pairs, copies))

    def _copy_items(self, items: Collection[Any], container: Any) -> Any:
        """Copy each item of a short container. Of a long one, such as a log, copy only the originals."""
        if not are_items_shared(items):
            return list(map(self, list(items)))
        if id(container) in self.source.holders or self._has_originals(items):
            return [self(item) if id(item) in self.source.locations else item for item in list(items)]
        return items

    def _has_originals(self, items: Collection[Any]) -> bool:
        """Return whether the first items of a collection include an original. Searching a log would take too long."""
        first = islice(items, LOG_LENGTH)
        return not self.source.locations.keys().isdisjoint(map(id, first))

    # Tensors and arrays

    def _copy_tensor(self, tensor: Tensor, counterpart: Tensor | None) -> Tensor:
        if is_gpu(tensor.device):  # Another view's stream may own this memory.
            tensor.record_stream(get_current_stream(tensor.device))
        base = self.source.find_base(tensor)
        if base is not None and self(base).stride() == base.stride():
            return rebase(tensor, base, self(base))
        if counterpart is None or not self._can_overwrite(counterpart, tensor):
            return self._copy_new_tensor(tensor)
        counterpart.untyped_storage().copy_(tensor.untyped_storage())  # Tensors that share it get the values too.
        return counterpart

    def _can_overwrite(self, counterpart: Tensor, tensor: Tensor) -> bool:
        """Return whether two original tensors still have their own memory, and the same place in it."""
        is_own_target = counterpart.untyped_storage() in self.target.storages
        is_own_source = tensor.untyped_storage() in self.source.storages
        return is_own_target and is_own_source and get_layout(counterpart) == get_layout(tensor)

    def _copy_new_tensor(self, tensor: Tensor) -> Tensor:
        storage = tensor.untyped_storage()
        is_large = storage.nbytes() > LARGE_BYTES
        is_costly = tensor.nbytes > LARGE_BYTES and not (tensor.is_cpu and tensor.is_leaf)  # See clone_storage.
        if is_costly and get_version(tensor) == 0:  # Nothing has changed it in place.
            return tensor if tensor.is_leaf else tensor.detach()

        if storage not in self._storages:
            is_slice = tensor.nbytes < storage.nbytes()
            if (is_large and is_slice) or tensor.is_conj() or tensor.is_neg():  # A slice of the dataset, for example.
                return clone(tensor, tensor.device)
            self._storages[storage] = clone_storage(tensor)
        values = tensor.new_empty(0)
        values.set_(self._storages[storage], tensor.storage_offset(), tensor.shape, tensor.stride())
        return wrap_like(tensor, values)

    def _copy_array(self, array: Any, counterpart: Any) -> Any:
        if counterpart is None or counterpart.shape != array.shape or not counterpart.flags.writeable:
            return array.copy("K")
        counterpart[...] = array
        return counterpart


class IndependentCopier(Copier):
    """A `Copier` for a target that is used while training continues. It also copies opaque objects, if it can."""

    def _copy_tensor(self, tensor: Tensor, counterpart: Tensor | None) -> Tensor:
        result = super()._copy_tensor(tensor, counterpart)
        return result if result.is_leaf else result.detach()  # Otherwise deepcopy would reject the target.

    def _copy_new_tensor(self, tensor: Tensor) -> Tensor:
        return clone(tensor, tensor.device)

    def _copy_opaque(self, value: Any) -> Any:
        if has_destructor(value):
            return value
        try:
            return copy.deepcopy(value, self._map_parts())
        except Exception:  # Classes refuse in many ways. Sharing the object is better than losing the trained model.
            return value


class FinalCopier(IndependentCopier):
    """A `Copier` for the end of a run, when the target can take the source's tensors, arrays and opaque objects."""

    def _copy_new_tensor(self, tensor: Tensor) -> Tensor:
        return tensor

    def _copy_array(self, array: Any, counterpart: Any) -> Any:
        return array

    def _copy_opaque(self, value: Any) -> Any:
        return value


def has_destructor(value: Any) -> bool:
    """Return whether a value has a destructor. That of a copy could close what the original still uses."""
    return hasattr(type(value), "__del__")


def _refill_dict(result: dict[Any, Any], pairs: dict[Any, Any]) -> None:
    if isinstance(result, OrderedDict):
        OrderedDict.clear(result)
        for key, value in pairs.items():
            OrderedDict.__setitem__(result, key, value)
    else:
        dict.clear(result)
        dict.update(result, pairs)


def _rebuild_if_different(group: Any, members: list[Any], new_members: list[Any]) -> Any:
    return group if all(map(is_, members, new_members)) else rebuild_group(group, new_members)
