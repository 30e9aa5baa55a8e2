"""An unfinished epoch of `minilayup.layup.enumerate`, which a later call with the same loader can continue."""

import gc
import os
import threading
from collections import ChainMap
from collections.abc import Iterator
from dataclasses import dataclass
from types import NoneType
from typing import Any
from weakref import WeakSet

from .batch_list import BatchList
from .loader_parts import LoaderParts

# An attribute of the loader. An iterator refers to its loader, so a weak dictionary would keep both alive.
ATTRIBUTE = "_paused_epoch"


@dataclass(eq=False)
class PausedEpoch:
    """The rest of an epoch, which is either ``shards`` or ``items``.

    Attributes:
        position: The ``start`` that continues the epoch.
        epochs: The results of `LoaderParts.get_epochs` during the latest call. A sampler may advance its own.
        kind: The loader's `LoaderParts.kind`.
        shards: The batches of each rank, if the ranks share them.
        items: This rank's remaining ``(index, batch)`` pairs, if they do not.
    """

    position: int
    epochs: list[list[int]]
    kind: object
    shards: dict[int, BatchList] | None
    items: Iterator[tuple[int, Any]] | None

    def __reduce__(self) -> tuple[Any, ...]:
        return NoneType, ()  # A copy of the loader has no epoch to continue.


def get_paused(parts: LoaderParts, start: int) -> PausedEpoch | None:
    """Return the loader's paused epoch, if that continues at ``start`` and no ``set_epoch`` has selected another."""
    paused: PausedEpoch | None = ChainMap(*_list_attributes(parts)).get(ATTRIBUTE)
    if paused is None or not 0 < start == paused.position or parts.get_epochs() not in paused.epochs:
        return None
    return paused if paused.items is None or paused.kind == parts.kind else None


def set_paused(parts: LoaderParts, paused: PausedEpoch | None) -> None:
    """Replace or remove the loader's paused epoch."""
    for attributes in _list_attributes(parts):
        if paused is None:
            attributes.pop(ATTRIBUTE, None)
        else:
            attributes[ATTRIBUTE] = paused
            _ALL.add(paused)


def free_abandoned_epochs() -> None:
    """Stop the workers of loaders that nothing but their own paused iterator refers to."""
    if any(paused.items for paused in _ALL):
        gc.collect()


def _list_attributes(parts: LoaderParts) -> list[dict[str, Any]]:
    return [getattr(source, "__dict__", {}) for source in parts.sources]


def _free_iterators() -> None:
    for paused in list(_ALL):
        paused.items = None


_ALL: WeakSet[PausedEpoch] = WeakSet()
# Python waits for a prefetching thread before it runs the functions of atexit, and only freeing the iterator stops it.
threading._register_atexit(_free_iterators)  # type: ignore[attr-defined]
os.register_at_fork(after_in_child=_ALL.clear)  # A forked process must not stop its parent's workers.
