"""Copying attributes from one copy of a model to another."""

import copy
import weakref
from collections import OrderedDict, deque
from collections.abc import Collection, Iterable
from operator import is_
from typing import Any

import torch
from torch import Tensor, nn

from ..gpu import get_current_stream, is_gpu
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
from .changes import get_version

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
    """

    def __init__(self, source: ModelCopy, target: ModelCopy) -> None:
        self.source = source
        self.target = target
        self._copies: dict[int, Any] = {}  # Several attributes may refer to one object.
        self._copied: list[Any] = []  # Keeps those ids in use.

    def copy_attributes(self, attributes: Iterable[Attribute], shared: Collection[Attribute] = ()) -> None:
        """Give the target copies of some attributes. Those in ``shared`` are assigned without a copy."""
        for name, key in attributes:
            value = vars(self.source.modules[name]).get(key, MISSING)
            values = vars(self.target.modules[name])
            if value is MISSING:
                values.pop(key, None)
            else:
                values[key] = value if (name, key) in shared else self(value)

    def __call__(self, value: Any) -> Any:
        kind = classify(value)
        if kind is Kind.CONSTANT:
            return value
        if id(value) in self.source.names:
            return self.target.parts[self.source.names[id(value)]]
        if id(value) not in self._copies:
            self._copied.append(value)
            self._copies[id(value)] = self._copy(value, kind)
        return self._copies[id(value)]

    def _copy(self, value: Any, kind: Kind) -> Any:
        counterpart = self._find_counterpart(value)
        if counterpart is value:  # Its class does not want copies.
            return value
        match kind:
            case Kind.REFERENCE:
                return self._copy_reference(value) if counterpart is None else counterpart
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

    def _copy_reference(self, reference: Any) -> Any:
        if type(reference) is weakref.ref and id(reference()) in self.source.locations:  # As in the handle of a hook.
            counterpart = self._find_counterpart(reference())
            return reference if counterpart is None else weakref.ref(counterpart)
        return reference

    def _copy_opaque(self, value: Any) -> Any:
        return value

    def _copy_group(self, group: Any) -> Any:
        members = split_group(group)
        copies = self._copy_items(members, group)
        return group if all(map(is_, members, copies)) else rebuild_group(group, copies)

    # Containers and other objects

    def _copy_object(self, value: Any, counterpart: Any) -> Any:
        result = counterpart
        if result is None:
            if self._may_own_resource(value):
                return self._copy_opaque(value)
            try:
                result = copy.copy(value)
            except TypeError, RuntimeError:  # Its class refuses.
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
        pending = [value] if classify(value) is Kind.OBJECT else []
        seen = set()
        while pending:
            member = pending.pop()
            kind = classify(member)
            is_long = kind is Kind.CONTAINER and len(member) > LOG_LENGTH
            if id(member) in seen or id(member) in self.source.locations or is_long:
                continue
            if has_destructor(member) or (kind is Kind.OPAQUE and not isinstance(member, Tensor)):
                return True
            seen.add(id(member))
            pending += get_members(member).values()
        return False

    def _fill(self, result: Any, container: Any) -> None:
        """Give a container copies of the items of another. A subclass may forbid changes, so this uses its base."""
        if isinstance(container, dict):
            items = dict(container.items()) if isinstance(container, OrderedDict) else dict.copy(container)
            keys = self._copy_keys(items)
            values = self._copy_items(items.values(), container)
            _refill_dict(result, zip(keys, values))
        elif isinstance(container, set):
            members = self._copy_keys(set(container))
            set.clear(result)
            set.update(result, members)
        else:
            values = self._copy_items(container, container)
            base: Any = deque if isinstance(container, deque) else list
            base.clear(result)
            base.extend(result, values)

    def _copy_keys(self, keys: Collection[Any]) -> Collection[Any]:
        """Replace the parts of the model among some keys. Other keys stay, because a copy might not equal them."""
        if self.source.names.keys().isdisjoint(map(id, keys)):
            return keys
        return [self(key) if id(key) in self.source.names else key for key in keys]

    def _copy_items(self, items: Collection[Any], container: Any) -> Any:
        """Copy each item of a short container. Of a long one, such as a log, copy only the originals."""
        if not are_items_shared(items):
            return list(map(self, list(items)))
        if id(container) not in self.source.holders:
            return items
        return [self(item) if id(item) in self.source.locations else item for item in list(items)]

    # Tensors and arrays

    def _copy_tensor(self, tensor: Tensor, counterpart: Tensor | None) -> Tensor:
        if is_gpu(tensor.device):  # Another view's stream may own this memory.
            tensor.record_stream(get_current_stream(tensor.device))
        if (name := self.source.find_base(tensor)) is not None:
            return _rebase(tensor, self.source.parts[name], self.target.parts[name])
        if counterpart is None or not self._can_overwrite(counterpart, tensor):
            return self._copy_new_tensor(tensor)
        counterpart.untyped_storage().copy_(tensor.untyped_storage())  # Tensors that share it get the values too.
        return counterpart

    def _can_overwrite(self, counterpart: Tensor, tensor: Tensor) -> bool:
        """Return whether two original tensors still have their own memory, and the same place in it."""
        is_own_target = counterpart.untyped_storage() in self.target.storages
        is_own_source = tensor.untyped_storage() in self.source.storages
        return is_own_target and is_own_source and _get_layout(counterpart) == _get_layout(tensor)

    def _copy_new_tensor(self, tensor: Tensor) -> Tensor:
        if tensor.nbytes > LARGE_BYTES and get_version(tensor) == 0:  # Nothing has changed it in place.
            return tensor if tensor.is_leaf else tensor.detach()
        return clone(tensor, tensor.device)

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


def clone(tensor: Tensor, device: torch.device) -> Tensor:
    """Copy a tensor or a parameter to a device, without its graph."""
    values = tensor.detach().to(device, copy=True)
    if isinstance(tensor, nn.Parameter):
        return nn.Parameter(values, tensor.requires_grad)
    return values.requires_grad_(tensor.requires_grad and tensor.is_leaf)


def _refill_dict(result: dict[Any, Any], pairs: Iterable[tuple[Any, Any]]) -> None:
    if isinstance(result, OrderedDict):
        OrderedDict.clear(result)
        for key, value in pairs:
            OrderedDict.__setitem__(result, key, value)
    else:
        dict.clear(result)
        dict.update(result, pairs)


def _rebase(tensor: Tensor, base: Tensor, new_base: Tensor) -> Tensor:
    """Return the view of ``new_base`` that corresponds to a view of ``base``."""
    offset = tensor.storage_offset() - base.storage_offset() + new_base.storage_offset()
    view = new_base.as_strided(tensor.shape, tensor.stride(), offset)
    return view if tensor.requires_grad else view.detach()


def _get_layout(tensor: Tensor) -> tuple[Any, ...]:
    return tensor.shape, tensor.stride(), tensor.storage_offset(), tensor.dtype, tensor.untyped_storage().nbytes()
