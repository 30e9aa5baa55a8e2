"""The iterator of `minilayup.layup.enumerate`, which hands the batches of DDP's epoch to whichever rank is free.

In each step of DDP, every rank trains on ``accumulation`` batches of its shard. Here a rank claims the next such group
of batches from a shared counter, whichever shard it belongs to.

Two steps are not shared. Each rank makes its own first step, so that a script can rely on having trained. It also takes
its own incomplete last step, because only the loop can show whether DDP would have stepped the optimizer there.
"""

import copy
import random
import threading
from collections.abc import Callable, Iterable, Iterator, Sized
from itertools import islice, repeat, tee
from operator import eq
from typing import Any
from weakref import WeakKeyDictionary

import numpy
import torch
from torch.utils.data import DataLoader, DistributedSampler
from tqdm import tqdm

from ..errors import ArgumentError, positive_int
from ..host.process_state import preserve_global_state
lazy from .peer_group import PeerGroup

Claim = tuple[int, int]  # The index of a batch within a shard, and that shard's rank.

# The attributes that each loader has while it starts a shared epoch.
_REPLACEMENTS: WeakKeyDictionary[DataLoader[Any], dict[str, Any]] = WeakKeyDictionary()


class SharedEpoch:
    """One rank's part of an epoch. See `minilayup.layup.enumerate` for the other arguments.

    Args:
        group: The connections to the other ranks.
        count_steps: Returns the number of optimizer steps that this rank has made.
    """

    def __init__(
        self,
        group: PeerGroup,
        count_steps: Callable[[], int],
        loader: Any,
        on_step: Callable[[], object] | None,
        accumulation: int,
        start: int,
        stop: int | None,
    ) -> None:
        self._bar = loader if isinstance(loader, tqdm) else None
        self._loader = loader if self._bar is None else loader.iterable
        try:
            self._length = len(self._loader)
        except TypeError:
            raise ArgumentError(
                f"context.enumerate needs the number of batches, but this {type(self._loader).__name__} has no length. "
                "If it wraps a DataLoader, pass that DataLoader, and wrap the result of context.enumerate instead. "
                "For an endless stream of batches, pass range(steps), and call next() on the stream in the loop."
            ) from None
        ranks = group.world_size
        if ranks > 1 and any(_find_shared_sampler(item, ranks) for item in _list_wrapped(self._loader)):
            raise ArgumentError(
                f"This {type(self._loader).__name__} hides the DistributedSampler of a DataLoader, so no rank could "
                "take a straggler's batches. Pass that DataLoader, and wrap the result of context.enumerate instead. "
                "If each rank should repeat its own batches, pass range(steps), and fetch them in the loop."
            )
        if on_step is not None and not callable(on_step):
            raise ArgumentError(f"on_step={on_step!r} is not a function. Pass one, such as on_step=scheduler.step.")
        self._accumulation = positive_int("accumulation", accumulation)
        self._done = positive_int("start", start, at_least=0)
        if start > self._length or (start % accumulation and start != self._length):
            raise ArgumentError(
                f"start={start} does not begin a step of {accumulation} batches in an epoch of {self._length}. "
                "Pass the context.position that you have saved."
            )
        stop = self._length if stop is None else min(positive_int("stop", stop, at_least=0), self._length)

        self._indices = range(start, stop)
        self._whole_steps = len(self._indices) // accumulation
        self._numbers = group.counters.claim((self._whole_steps - 1) * group.world_size)
        self._is_shared = False
        self._is_finished = False
        self._group = group
        self._count_steps = count_steps
        self._on_step = on_step
        self._latest = (start, 0)  # The end of the latest batch's step, and the count of steps before that batch.

    def __iter__(self) -> Iterator[tuple[int, Any]]:
        return SizedIterator(self._enumerate(), self._indices)

    def _enumerate(self) -> Iterator[tuple[int, Any]]:
        lock = threading.Lock()  # A subclass of DataLoader may load in a thread.
        claims, loaded = (_iterate_with_lock(each, lock) for each in tee(self._claim()))
        batches = self._load(loaded)
        for index, _ in claims:
            first = index - index % self._accumulation
            self.advance(first)
            for batch in islice(batches, 1):
                self._latest = (min(first + self._accumulation, self._indices.stop), self._count_steps())
                yield index, batch
        self.advance(self._indices.start + self._whole_steps * self._accumulation)
        self.advance(self.trained_position)
        self._is_finished = True
        # As in a plain loop, because a loader may advance its epoch or its generator after its last batch.
        if self._is_shared or (self._group.world_size == 1 and self.position == self._length):
            next(batches, None)
        if self._bar is not None:
            self._bar.close()

    @property
    def position(self) -> int:
        """The index up to which ``on_step`` has been called, or the end once the loop has had all its batches."""
        return max(self._done, self._indices.stop if self._is_finished else 0)

    @property
    def trained_position(self) -> int:
        """The end of the steps that are done. The latest batch's is, if the loop has stepped an optimizer since."""
        end, steps = self._latest
        return max(self._done, end if self._count_steps() > steps else 0)

    def advance(self, position: int) -> None:
        """Call ``on_step`` for each step of DDP that ends by a position."""
        while self._done < min(position, self._indices.stop):
            self._done = min(self._done + self._accumulation, self._indices.stop)
            if self._bar is not None:
                self._bar.update(self._done - self._bar.n)
            if self._on_step is not None:
                self._on_step()

    def _claim(self) -> Iterator[Claim]:
        def list_batches(step: int, shard: int) -> Iterator[Claim]:
            return zip(self._indices[step * self._accumulation :][: self._accumulation], repeat(shard))

        mesh = self._group.mesh
        if self._whole_steps:
            yield from list_batches(0, mesh.rank)
        for number in self._numbers:
            yield from list_batches(*divmod(mesh.ranks + number, mesh.ranks))
        for shard in [mesh.rank, *(mesh.lost if mesh.rank == mesh.leader else ())]:
            yield from list_batches(self._whole_steps, shard)

    def _load(self, claims: Iterator[Claim]) -> Iterator[Any]:
        """Yield the claimed batches. Without a ``DistributedSampler``, yield this rank's own items, repeatedly."""
        loader = self._loader
        mesh = self._group.mesh
        name = _find_shared_sampler(loader, mesh.ranks)
        self._is_shared = name is not None
        if name is None:
            yield from islice(loader if mesh.ranks == 1 else _cycle(loader), self._indices.start, None)
            return

        sampler = vars(loader)[name]
        # Persistent workers keep the sampler that they have started with.
        attributes = _REPLACEMENTS.setdefault(loader, {name: ClaimedSampler(iter(()), sampler), "_iterator": None})
        attributes[name].batches = _select_batches(sampler, claims, mesh.ranks, seed=int(mesh.token[:3].hex(), 16))
        originals = {key: getattr(loader, key) for key in attributes}
        try:
            vars(loader).update(attributes)  # A DataLoader does not allow assigning them.
            try:
                batches = iter(loader)
                first = list(islice(batches, 1))  # The __iter__ of a subclass may only begin here.
            finally:
                attributes["_iterator"] = loader._iterator
                vars(loader).update(originals)
            yield from first
            yield from batches
        finally:
            attributes[name].batches = iter(())


class SizedIterator(Iterator[Any]):
    """An iterator with the length that it has with DDP, which loggers ask for. A rank may get more or fewer items."""

    def __init__(self, batches: Iterator[Any], original: Sized) -> None:
        self.batches = batches
        self._original = original

    def __next__(self) -> Any:
        return next(self.batches)

    def __len__(self) -> int:
        return len(self._original)


class ClaimedSampler(SizedIterator):
    """A replacement for a loader's batch sampler, which has its attributes but yields ``batches``."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._original, name)


def _list_wrapped(loader: Any) -> list[Any]:
    """Return the iterables among a wrapper's attributes, and among theirs in turn."""
    found = [loader]
    for item in found:  # The list grows until it has them all.
        if not isinstance(item, DataLoader):
            attributes = getattr(item, "__dict__", {}).values()
            found += [value for value in attributes if isinstance(value, Iterable) and id(value) not in map(id, found)]
    return found[1:]


def _find_shared_sampler(loader: Any, ranks: int) -> str | None:
    """Return the name of a ``DataLoader``'s sampler if that can give the batches of every rank, or else None."""
    if not isinstance(loader, DataLoader):
        return None
    name = "sampler" if getattr(loader, "batch_sampler", None) is None else "batch_sampler"
    copies = (_copy_for_rank(vars(loader).get(name), rank, ranks) for rank in range(ranks))
    return name if all(sampler is not None for sampler in copies) else None


def _select_batches(sampler: Any, claims: Iterator[Claim], ranks: int, seed: int) -> Iterator[Any]:
    """Yield the sample indices of each claimed batch, given this rank's batch sampler and a seed common to all."""
    shards = [_copy_for_rank(sampler, rank, ranks) for rank in range(ranks)]
    if ranks > 1:  # A sampler may shuffle with a global generator, but all ranks need the same order.
        with preserve_global_state():
            for set_seed in (torch.default_generator.manual_seed, random.seed, numpy.random.seed):
                set_seed(seed)
            shards = [list(islice(shard, len(shard))) for shard in shards]
    iterators = list(map(enumerate, shards))
    for index, rank in claims:
        yield from islice((batch for at, batch in iterators[rank] if at == index), 1)


def _cycle(loader: Any) -> Iterator[Any]:
    """Iterate a loader again and again. ``itertools.cycle`` would store its batches."""
    while True:
        is_empty = True
        for batch in loader:
            is_empty = False
            yield batch
        if is_empty:
            raise ArgumentError(
                f"A fast rank needs more batches than its {type(loader).__name__} has, but iterating that again gave "
                "none. Pass context.enumerate the DataLoader itself, or another iterable that can restart."
            )


def _copy_for_rank(sampler: Any, rank: int, ranks: int) -> Any:
    """Return the sampler that a rank has, or None if it is not based on a ``DistributedSampler`` for all ranks."""
    if isinstance(sampler, DistributedSampler):
        if sampler.num_replicas != ranks:
            return None
        if sampler.rank == rank:  # A subclass may advance its epoch whenever it is iterated.
            return sampler
        if type(sampler) is not DistributedSampler:  # A subclass may have selected its shard in advance.
            ours, theirs = (islice(_replace(sampler, rank=each), len(sampler)) for each in (sampler.rank, rank))
            if all(map(eq, ours, theirs)):
                return None
        return _replace(sampler, rank=rank)
    if not isinstance(sampler, Sized) or not hasattr(sampler, "sampler"):
        return None
    inner = _copy_for_rank(sampler.sampler, rank, ranks)
    return None if inner is None else _replace(sampler, sampler=inner)


def _replace(sampler: Any, /, **attributes: Any) -> Any:
    """Return a shallow copy with other attributes."""
    clone = copy.copy(sampler)
    vars(clone).update(attributes)
    return clone


def _iterate_with_lock(claims: Iterator[Claim], lock: threading.Lock) -> Iterator[Claim]:
    def take() -> Claim | None:
        with lock:
            return next(claims, None)

    return iter(take, None)
