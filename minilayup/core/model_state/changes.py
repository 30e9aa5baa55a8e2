"""Noticing which attributes of a view's model a pass has changed, at a cost that is low enough for every batch."""

from collections import OrderedDict
from collections.abc import Collection
from itertools import chain
from operator import is_not
from typing import Any

import torch
from torch import Tensor

from .attributes import (
    LARGE_BYTES,
    MISSING,
    NOT_STATE,
    Attribute,
    Kind,
    ModelCopy,
    classify,
    has_dict,
    list_slots,
    walk,
)

LARGE_ITEMS = 10_000  # More items than this take too long to compare for every batch.


class ChangeDetector:
    """A detector of assignments to a model's attributes, and of changes to the objects that they had at the start.

    Attributes:
        large: The attributes that are too large to compare or copy for every batch, with the objects inside them.
        untracked: The attributes that can change unnoticed. They include the large ones.
    """

    def __init__(self, copy: ModelCopy) -> None:
        self.large: dict[Attribute, list[Any]] = {}
        self.untracked: set[Attribute] = set()
        self._copy = copy
        self._assigned = {name: dict(vars(module)) for name, module in copy.modules.items()}
        # A quick test for any assignment. Only then does the slower comparison with _assigned find the attributes.
        self._values = _Items([vars(module).values() for module in copy.modules.values()])
        self._empty: dict[Attribute, Collection[Any]] = {}  # Each module has a dozen empty tables for its hooks.
        self._snapshots: dict[int, _Snapshot] = {}  # By the id of a value, to which many attributes may refer.
        for attribute, value in copy.get_values().items():
            if type(value) in (dict, OrderedDict, set) and not value:
                self._empty[attribute] = value
            else:
                self._watch(attribute, value)

    def find_changes(self) -> set[Attribute]:
        """Return the attributes that have changed since the previous call."""
        changed = self._find_assignments() if self._values.have_changed() else set()
        for snapshot in self._snapshots.values():
            if snapshot.has_changed():
                snapshot.record()
                changed |= snapshot.attributes

        if any(self._empty.values()):  # A container that was empty now has items.
            filled = [attribute for attribute, container in self._empty.items() if container]
            for attribute in filled:
                self._watch(attribute, self._empty.pop(attribute))
                changed.add(attribute)
        return changed

    def reset(self) -> None:
        """Forget the changes that have been made so far."""
        self.find_changes()

    def ignore_contents(self, attributes: set[Attribute]) -> None:
        """Stop looking inside some attributes. Assignments to them are still noticed."""
        for key, snapshot in list(self._snapshots.items()):
            if snapshot.attributes <= attributes:
                del self._snapshots[key]

    def _watch(self, attribute: Attribute, value: Any) -> None:
        snapshot = self._snapshots.get(id(value)) or _Snapshot(value, self._copy)
        if not snapshot.objects:
            return
        self._snapshots[id(value)] = snapshot
        snapshot.attributes.add(attribute)
        if snapshot.is_large:
            self.large[attribute] = snapshot.objects
        if snapshot.is_large or not all(map(_is_trackable, snapshot.objects)):
            self.untracked.add(attribute)

    def _find_assignments(self) -> set[Attribute]:
        self._values.record()
        changed = set()
        for name, module in self._copy.modules.items():
            before = self._assigned[name]
            now = vars(module).copy()
            self._assigned[name] = now
            for key in before | now:
                if before.get(key, MISSING) is not now.get(key, MISSING) and key not in NOT_STATE:
                    changed.add((name, key))
        return changed


class _Items:
    """A record of which objects some collections hold. Its loops run in C, so an item costs only nanoseconds."""

    def __init__(self, collections: list[Collection[Any]]) -> None:
        self._collections = collections
        self.record()

    def record(self) -> None:
        """Record the current items."""
        self._lengths = list(map(len, self._collections))
        self._items = list(chain.from_iterable(self._collections))

    def have_changed(self) -> bool:
        """Return whether the items differ from the recorded ones."""
        if list(map(len, self._collections)) != self._lengths:
            return True
        return any(map(is_not, chain.from_iterable(self._collections), self._items))


class _Snapshot:
    """A record of everything that a value holds.

    Attributes:
        attributes: The attributes that refer to the value.
        objects: The objects inside the value that can change, apart from modules, parameters and buffers of the model.
        is_large: Whether the value exceeds `LARGE_BYTES` or `LARGE_ITEMS`, and views could share it.
    """

    def __init__(self, value: Any, copy: ModelCopy) -> None:
        self.attributes: set[Attribute] = set()
        self._value = value  # Keeps its id in use.
        members = [member for _, member in walk(value, known=copy.names)]
        others = [member for member in members if id(member) not in copy.names]
        self.objects = [each for each in others if classify(each) not in (Kind.GROUP, Kind.REFERENCE)]

        collections = list(chain.from_iterable(map(_list_collections, self.objects)))
        self._items = _Items(collections)
        self._tensors = [each for each in self.objects if classify(each) is Kind.TENSOR]
        arrays = [each for each in self.objects if classify(each) is Kind.ARRAY]

        exceeds_limit = _count_bytes(self._tensors, arrays) > LARGE_BYTES or sum(map(len, collections)) > LARGE_ITEMS
        has_parts = len(others) < len(members)  # Those belong to one view.
        self.is_large = exceeds_limit and not has_parts
        self._compared = [] if self.is_large else list(filter(_is_trackable, self._tensors + arrays))
        self.record()

    def record(self) -> None:
        """Record the current contents."""
        self._items.record()
        self._versions = list(map(get_version, self._tensors))
        self._copies = [each.detach().clone() if isinstance(each, Tensor) else each.copy() for each in self._compared]

    def has_changed(self) -> bool:
        """Return whether the contents differ from the recorded ones."""
        if self._items.have_changed():
            return True
        if self._tensors and list(map(get_version, self._tensors)) != self._versions:
            return True
        return not all(map(has_same_values, self._compared, self._copies))  # Writing to .data keeps the version.


def _count_bytes(tensors: list[Tensor], arrays: list[Any]) -> int:
    tensor_bytes = sum(tensor.untyped_storage().nbytes() for tensor in tensors)
    return tensor_bytes + sum(array.nbytes for array in arrays)


def _list_collections(value: Any) -> list[Collection[Any]]:
    """Return collections that always show the current items and attributes of a container or an object."""
    kind = classify(value)
    collections: list[Collection[Any]] = []
    if kind is Kind.CONTAINER:
        collections += [value.keys(), value.values()] if isinstance(value, dict) else [value]
    if kind in (Kind.CONTAINER, Kind.OBJECT) and has_dict(type(value)):
        collections += [vars(value).keys(), vars(value).values()]
    return collections


def _is_trackable(value: Any) -> bool:
    """Return whether a snapshot notices every change of an object."""
    kind = classify(value)
    if kind is Kind.TENSOR:
        return bool(value.is_cpu)  # Reading from a GPU would make the thread wait for it.
    return kind is not Kind.OPAQUE and not list_slots(type(value))


def get_version(tensor: Tensor) -> int:
    """Return the counter that each in-place operation on a tensor increments."""
    return 0 if tensor.is_inference() else tensor._version


def has_same_values(first: Any, second: Any) -> bool:
    """Return whether two tensors or two arrays are equal. Unlike with ``==``, a NaN equals itself."""
    if first.shape != second.shape or first.dtype != second.dtype:
        return False
    if not isinstance(first, Tensor):
        return bool(first.tobytes() == second.tobytes())
    if first.device != second.device:
        return False
    if first.dtype is torch.float32 and torch.equal(first, second):  # This is faster, and usually enough.
        return True
    return torch.equal(_get_bits(first), _get_bits(second))


def _get_bits(tensor: Tensor) -> Tensor:
    values = tensor.detach().resolve_conj().resolve_neg().contiguous()
    flat = values.as_strided([values.numel()], [1])  # A single element counts as contiguous with any stride.
    return flat.view(torch.int32 if tensor.itemsize % 4 == 0 else torch.uint8)
