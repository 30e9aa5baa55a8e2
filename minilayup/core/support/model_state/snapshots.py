"""Records of what some objects hold, to find out later whether they have been changed in place."""

from collections.abc import Collection
from itertools import chain
from operator import is_not
from typing import Any

from torch import Tensor

from .attributes import Kind, classify, has_dict, list_slots
from .tensors import are_identical, differs_from_lazy_clone, get_version, try_lazy_clone


class Items:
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


class ContentSnapshot:
    """A record of the items, attributes and values of some objects.

    Attributes:
        items: The number of items and attributes that `has_changed` compares.
        bytes: The memory of the tensors and arrays that must be compared or copied to keep track of them.
        is_complete: Whether `has_changed` notices every change. It does not read tensors on a GPU, for example,
            because the thread would have to wait for that.
    """

    def __init__(self, objects: list[Any]) -> None:
        collections = list(chain.from_iterable(map(_list_collections, objects)))
        self._items = Items(collections)
        self._tensors = [each for each in objects if classify(each) is Kind.TENSOR]
        self._lazy = list(filter(_is_cheap_to_watch, self._tensors)) if _are_private(objects) else []
        self._compared: list[Any] = []

        lazy_ids = set(map(id, self._lazy))
        self._others = [each for each in objects if _has_values(each) and id(each) not in lazy_ids]
        self.items = sum(map(len, collections))
        self.bytes = sum(map(_count_bytes, self._others))
        self.is_complete = all(map(_is_trackable, objects))
        self.record()

    def include_values(self) -> None:
        """Also compare the values of the arrays and CPU tensors that count toward ``bytes``."""
        self._compared = list(filter(_is_trackable, self._others))
        self.record()

    def record(self) -> None:
        """Record the current contents."""
        self._items.record()
        self._versions = list(map(get_version, self._tensors))
        self._lazy_clones = list(map(_clone_cheaply, self._lazy))
        self._copies = [each.detach().clone() if isinstance(each, Tensor) else each.copy() for each in self._compared]

    def has_changed(self) -> bool:
        """Return whether the contents differ from the recorded ones."""
        if self._items.have_changed():
            return True
        if self._tensors and list(map(get_version, self._tensors)) != self._versions:
            return True
        if any(map(differs_from_lazy_clone, self._lazy, self._lazy_clones)):  # Writing to .data keeps the version.
            return True
        return not all(map(are_identical, self._compared, self._copies))


def _are_private(objects: list[Any]) -> bool:
    """Return whether objects surely belong to one view. Two threads must not race to write to a lazy clone's source."""
    holders = [each for each in objects if not _has_values(each)]
    return not any(hasattr(type(each), "__deepcopy__") for each in holders)


def _is_cheap_to_watch(tensor: Tensor) -> bool:
    """Return whether a lazy clone can reveal writes. The first write moves the tensor, which would unpin it."""
    return tensor.is_cpu and not tensor.is_pinned() and try_lazy_clone(tensor) is not None


def _clone_cheaply(tensor: Tensor) -> Tensor:
    """Return a lazy clone, or a real one if a pass has meanwhile handed the tensor's memory to NumPy, for example."""
    lazy = try_lazy_clone(tensor)
    return tensor.detach().clone() if lazy is None else lazy


def _has_values(value: Any) -> bool:
    return classify(value) in (Kind.TENSOR, Kind.ARRAY)


def _count_bytes(value: Any) -> int:
    return int(value.untyped_storage().nbytes() if isinstance(value, Tensor) else value.nbytes)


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
        return bool(value.is_cpu)
    return kind is not Kind.OPAQUE and not list_slots(type(value))
