"""An unfinished epoch of `minilayup.layup.enumerate`, which a later call with the same loader can continue."""

import os
import threading
import weakref
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from ..errors import ArgumentError
from .batch_list import BatchList
from .loader_parts import LoaderParts

# An iterator keeps its loader and its worker processes alive, and a loop may create a loader for each epoch.
MAX_ITERATORS = 2


class PausedEpoch:
    """The rest of an epoch, which is either ``shards`` or ``items``.

    Args:
        parts: The loader.
        position: The ``start`` that continues the epoch.
        epochs: The results of `LoaderParts.get_epochs` during the latest call. A sampler may advance its own.
        shards: The batches of each rank, if the ranks share them.
        items: This rank's remaining ``(index, batch)`` pairs, if they do not.
    """

    def __init__(
        self,
        parts: LoaderParts,
        position: int,
        epochs: list[list[int]],
        shards: dict[int, BatchList] | None,
        items: Iterator[tuple[int, Any]] | None,
    ) -> None:
        self.shards = shards
        self.items = items
        self._position = position
        self._epochs = epochs
        self._kind = parts.kind
        self._sources = list(map(weakref.ref, parts.sources))

    @property
    def has_loader(self) -> bool:
        """Whether the loader still exists."""
        return any(reference() is not None for reference in self._sources)

    def belongs_to(self, parts: LoaderParts) -> bool:
        """Return whether this is an epoch of a loader, whose wrappers may be new."""
        return any(reference() is source for reference in self._sources for source in parts.sources)

    def continues_at(self, parts: LoaderParts, start: int) -> bool:
        """Return whether a call asks for the rest of this epoch, and ``set_epoch`` has not selected another one."""
        is_same_loader = self.belongs_to(parts) and (self.shards is not None or self._kind == parts.kind)
        return is_same_loader and 0 < start == self._position and parts.get_epochs() in self._epochs


def get_paused(parts: LoaderParts, start: int) -> PausedEpoch | None:
    """Return the loader's paused epoch if it continues at ``start``, or else None."""
    paused = next((each for each in _PAUSED[os.getpid()] if each.continues_at(parts, start)), None)
    if paused is not None and paused.shards is None and paused.items is None:
        raise ArgumentError(
            f"start={start} cannot continue this epoch, because only {MAX_ITERATORS} loaders whose batches are not "
            "shared can be paused at a time. Pass range(steps), and keep the loaders' iterators yourself."
        )
    return paused


def set_paused(parts: LoaderParts, paused: PausedEpoch | None) -> None:
    """Replace or remove the loader's paused epoch."""
    epochs = _PAUSED[os.getpid()]
    epochs[:] = [each for each in epochs if each.has_loader and not each.belongs_to(parts)]
    if paused is not None and paused.has_loader:
        epochs.append(paused)
    for oldest in [each for each in epochs if each.items is not None][:-MAX_ITERATORS]:
        oldest.items = None


# By process, because a forked one must not stop its parent's workers.
_PAUSED: defaultdict[int, list[PausedEpoch]] = defaultdict(list)
# Python waits for a prefetching thread before it runs the functions of atexit, and only freeing the iterator stops it.
threading._register_atexit(lambda: _PAUSED[os.getpid()].clear())  # type: ignore[attr-defined]
