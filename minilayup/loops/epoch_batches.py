"""The batches that a rank gets from `minilayup.layup.enumerate`.

If the loaders are shards of one dataset, each rank lists its batches with its own sampler, and the ranks exchange these
lists. A rank then claims batches of any shard, and its ``DataLoader`` loads these in place of its sampler's. Any other
loader is iterated as in a plain loop, so the rank trains on its own batches.
"""

import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext
from functools import cache
from itertools import chain, count, dropwhile, islice
from typing import Any

from ..errors import ArgumentError, positive_int, warn
from .batch_list import BatchList
from .epoch_claims import Claim, claim_batches, duplicate_claims
from .loader_parts import LoaderParts
from .paused_epoch import PausedEpoch, get_paused, set_paused
lazy from .peer_group import PeerGroup

Items = Iterator[tuple[int, Any]]  # Batches with their indices.

UNLIMITED = sys.maxsize  # The length of a loader that has none, and the default of stop=.
NOT_SHARED = (
    "Each rank trains on its own batches, so the ranks wait for a straggler at the end of the context. {reason} "
    "To share the steps with any loader, pass range(steps) to context.enumerate, and fetch each batch in the loop."
)
BYPASSED = (
    "This {name} has not started a new pass of its DataLoader in this process. Use a wrapper that does so in __iter__."
)
CHANGED_COUNT = (
    "This {name} has yielded {comparison} items than its sampler had batches for this rank. If the ranks share their "
    "batches, a wrapper must iterate its DataLoader once per epoch, yield one item for each batch, and end when the "
    "DataLoader does, not after len(loader) items. Skip or split batches in the loop's body instead."
)
_warn_once = cache(warn)


class EpochBatches:
    """One rank's batches between two indices of an epoch. See `minilayup.layup.enumerate` for the other arguments.

    Args:
        group: The connections to the other ranks.

    Attributes:
        start: The first index.
        end: The index after the last batch. Until the batches have been listed or loaded, it relies on ``len(loader)``.
    """

    def __init__(
        self, group: PeerGroup, loader: Iterable[Any], accumulation: int, start: int, stop: int | None
    ) -> None:
        self._group = group
        self._parts = LoaderParts(loader)
        self._name = type(loader).__name__
        self._length = UNLIMITED if self._parts.length is None else self._parts.length
        self.accumulation = positive_int("accumulation", accumulation)
        self.start = positive_int("start", start, at_least=0)
        if self.start > self._length or (self.start % self.accumulation and self.start != self._length):
            raise ArgumentError(
                f"start={start} does not begin a step of {accumulation} batches within the epoch. "
                "Pass the context.position that you have saved."
            )
        self._stop = UNLIMITED
        if stop is not None:
            stop = positive_int("stop", stop, at_least=0)
            self._stop = stop + -stop % self.accumulation  # Rounded up to the end of a step.
        self.end = max(self.start, min(self._stop, self._length))

        self._obstacle = self._parts.find_obstacle(group.rank, group.world_size)  # Why the batches are not shared.
        self._is_shard = group.world_size > 1 and self._obstacle is None
        self._count_steps: Callable[[], int]  # Set by `load`.
        self._earlier_steps: dict[int, int] = {}  # Each rank's optimizer steps before these batches.
        self._epochs: list[list[int]] = []  # See `PausedEpoch.epochs`.
        self._paused: PausedEpoch | None = None  # The epoch that these batches continue.
        self._shards: dict[int, BatchList] | None = None  # Set if the ranks share their batches.
        self._claims_to_train: Iterator[Claim] = iter(())
        self._claims_to_load: Iterator[Claim] = iter(())
        self._items: Items | None = None  # Set while this rank iterates its own.
        self._latest: tuple[int, Any] | None = None
        self._has_exchanged = False
        self._is_bypassed = False  # Whether a wrapper has yielded a batch without asking a shard's sampler.
        self._error: Exception | None = None  # From the sampler's replacement.
        self._lock = threading.Lock()  # A wrapper may run the sampler's replacement in a thread.

    def __len__(self) -> int:
        if self._length == UNLIMITED:
            raise TypeError(f"This {self._name} has no length.")
        return self.end - self.start

    def check_start(self) -> None:
        """Reject a ``start`` that would skip other batches than those that were trained on."""
        if not 0 < self.start < self.end or self._parts.has_position or get_paused(self._parts, self.start):
            return
        if isinstance(self._parts.loader, Iterator) and self._parts.data_loader is None:
            raise ArgumentError(
                f"start={self.start} needs a loader that can restart, but this {self._name} holds no DataLoader, so "
                "its position is unknown. Pass the list or loader that it iterates."
            )
        self._check_order()

    def load(self, before_batch: Callable[[int], None], count_steps: Callable[[], int]) -> Items:
        """Yield the batches. This is a collective.

        Args:
            before_batch: Called with each later index before its batch is loaded.
            count_steps: Returns the number of optimizer steps that this rank has made.
        """
        self._count_steps = count_steps
        self.check_start()
        self._epochs.append(self._parts.get_epochs())
        paused = get_paused(self._parts, self.start)
        if self.start >= self._stop or (0 < self.start == self._length and paused is None):
            self._exchange(None)
            return
        set_paused(self._parts, None)
        self._paused = paused if paused and (paused.items or self._is_shard) else None

        if isinstance(steps := self._parts.loader, range):
            lengths = dict.fromkeys(range(self._group.world_size), len(steps))  # Including the ranks that are lost.
            lengths |= {rank: report["length"] for rank, report in self._exchange(None).items()}
            numbers = (steps[number % len(steps)] for number in count(self.start))
            for (index, _), number in zip(self._claim(lengths), numbers):
                before_batch(index)
                yield index, number
            return

        try:
            items = self._paused.items if self._paused and self._paused.items else self._start_loader()
            self._epochs.append(self._parts.get_epochs())
            with self._lock:
                if not self._has_exchanged:  # This rank has no batches to offer, or its loader has not asked for any.
                    self._is_bypassed = self._is_shard and self._paused is None
                    self._share(None, self._obstacle or BYPASSED.format(name=self._name))
            yield from self._load_claimed(items, before_batch) if self._shards else self._load_own(items, before_batch)
        except Exception:
            self._raise_sampler_error()  # A wrapper may fail because the sampler's replacement has ended early.
            raise
        self._epochs.append(self._parts.get_epochs())

    def close(self, position: int | None) -> None:
        """Keep the rest of the epoch for a call that starts at ``position``, or discard it if that is None."""
        items = self._items
        if items is not None and self._latest is not None and self._latest[0] == position:
            items = chain([self._latest], items)  # The loop has left before this batch's step.
        has_more = items is not None or any(len(shard) > (position or 0) for shard in (self._shards or {}).values())
        if position is not None and has_more:
            set_paused(self._parts, PausedEpoch(self._parts, position, self._epochs, self._shards, items))
        self._items = None
        self._latest = None
        self._paused = None
        del self._parts  # A wrapper's iterator refers to this object, and that cycle would keep its workers running.

    # Starting the loader

    def _start_loader(self) -> Items:
        """Begin a pass of the loader. Its sampler is listed when it asks for a batch, because it may set the epoch."""
        parts = self._parts
        is_listed = self._is_shard or (parts.can_list and self._relies_on_length)
        with parts.replace_sampler(self._replace_batches) if is_listed else nullcontext():
            batches = iter(parts.loader)
            first_index = self.start if is_listed and parts.is_plain else self._find_restored_position(batches)
            first = iter(list(islice(batches, 1)))  # A wrapper may only start its DataLoader here.
        self._raise_sampler_error()
        return enumerate(chain(first, batches), first_index)

    def _find_restored_position(self, batches: Iterator[Any]) -> int:
        """Return the number of batches that the loader has skipped by itself, if ``start`` must account for them."""
        parts = self._parts
        if not parts.has_position or not self._relies_on_length:
            return 0
        is_counted = parts.loader is parts.data_loader and hasattr(parts.loader, "load_state_dict")
        position = getattr(batches, "_num_yielded", None) if is_counted else None
        if position == self.start or (position is None and self.start == 0):
            return self.start
        if position != 0:
            raise ArgumentError(
                f"This {self._name} can restore its own position, which may differ from start={self.start}. "
                "To resume from the loader's state, remove start= and stop=. Otherwise use a plain DataLoader."
            )
        self._check_order()
        return 0

    def _check_order(self) -> None:
        if sampler := self._parts.find_unseeded_sampler():
            raise ArgumentError(
                f"start={self.start} cannot continue an epoch, because this {type(sampler).__name__} now draws another "
                "order. Use a DistributedSampler, or give the sampler a generator that you seed for each epoch."
            )

    def _replace_batches(self) -> Iterator[Any]:
        """Return the iterator that the ``DataLoader`` gets in place of its sampler's."""
        return self._select_batches(None if self._paused else iter(self._parts.sampler))

    def _select_batches(self, order: Iterator[Any] | None) -> Iterator[Any]:
        try:
            own = None if order is None else self._list_batches(order)
            with self._lock:
                if not self._has_exchanged:
                    self._share(own, self._obstacle)
            if self._shards is not None:
                yield from (self._shards[rank][index] for index, rank in self._claims_to_load)
            elif own is not None:
                self._check_length(len(own), len(self._parts.sampler))
                yield from map(own.__getitem__, range(self.start if self._parts.is_plain else 0, len(own)))
        except Exception as error:  # In a wrapper's thread, it could leave the loop waiting for a batch forever.
            self._error = error

    def _raise_sampler_error(self) -> None:
        if self._error is not None:
            raise self._error from self._error.__cause__

    def _list_batches(self, order: Iterator[Any]) -> BatchList:
        length = len(self._parts.sampler)
        limit = 4 * length + 10_000  # Some endless samplers have a nominal length.
        batches = BatchList.collect(islice(order, limit))
        if len(batches) == limit:
            raise ArgumentError(
                f"The sampler has the length {length}, but has not ended after {limit} batches. If it is endless, pass "
                "range(steps) to context.enumerate, and fetch each batch in the loop. Otherwise correct its length."
            )
        if len(batches) < length and any(hasattr(sampler, "load_state_dict") for sampler in self._parts.samplers):
            raise ArgumentError(
                f"The sampler has listed {len(batches)} of its {length} batches, so it has restored a position. That "
                "may be where an earlier listing ended. Do not load its state, and pass start=context.position and "
                "stop= instead."
            )
        return batches

    # Agreeing with the other ranks

    def _exchange(self, offer: Any) -> dict[int, dict[str, Any]]:
        """Return each rank's offer and length, after checking that all ranks have the same options."""
        self._has_exchanged = True
        options = {
            "accumulation=": self.accumulation,
            "start=": self.start,
            "stop=": None if self._stop == UNLIMITED else self._stop,
            "whether the loader is a range": isinstance(self._parts.loader, range),
            "whether they continue a shared epoch": bool(self._paused and self._paused.shards),
        }
        own = {"length": self._length, "steps": self._count_steps(), "offer": offer}
        reports = self._group.gather("begin an epoch", options | own)
        self._earlier_steps = {rank: report["steps"] for rank, report in reports.items()}
        for name in options:
            if len(set(values := [report[name] for report in reports.values()])) > 1:
                raise ArgumentError(
                    f"The ranks' calls of context.enumerate differ in {name} ({', '.join(map(str, values))}). Pass the "
                    "same options on all ranks. If you compute them from len(loader), give the loaders equal lengths."
                )
        return reports

    def _share(self, own: BatchList | None, obstacle: str | None) -> None:
        """Exchange the lists, and share the batches unless a rank has a reason why it cannot load the others'."""
        if self._group.world_size == 1:
            self._has_exchanged = True
            return
        offer: dict[str, Any] = {"obstacle": obstacle}
        if obstacle is None:
            offer["samples"] = len(self._parts.data_loader.dataset)
            if own is not None:
                offer["batches"] = (own.data, own.offsets)
        reports = self._exchange(offer)
        offers = {rank: report["offer"] for rank, report in reports.items()}
        self._obstacle = obstacle or _find_obstacle(offers)
        can_share = self._obstacle is None

        if self._paused and self._paused.shards:
            if not can_share:
                raise ArgumentError(
                    f"start={self.start} cannot continue the epoch, because a rank's {self._name} has not asked its "
                    "sampler for batches. Use a wrapper that starts its DataLoader in __iter__."
                )
            shards = self._paused.shards
        elif can_share and own is not None:
            shards = {rank: own.decode_peer(*each["batches"]) for rank, each in offers.items()}
            shards[self._group.rank] = own  # This frees the copy.
        else:
            return

        for rank, report in reports.items():
            self._check_length(len(shards[rank]), report["length"])
        claims = self._claim({rank: len(shard) for rank, shard in shards.items()})
        self._claims_to_train, self._claims_to_load = duplicate_claims(claims)
        self._shards = shards

    def _claim(self, lengths: dict[int, int]) -> Iterator[Claim]:
        self.end = max(self.start, min(self._stop, max(lengths.values())))
        return claim_batches(self._group, lengths, range(self.start, self.end, self.accumulation), self._count_finished)

    def _count_finished(self, rank: int) -> int:
        steps = self._count_steps() if rank == self._group.rank else self._group.peer_steps[rank]
        return max(0, steps - self._earlier_steps[rank])  # A rank announces a loaded count only with its next step.

    # Loading

    def _load_claimed(self, items: Items, before_batch: Callable[[int], None]) -> Items:
        if missing := set(range(self._group.world_size)).difference(self._shards or ()):
            warn(f"Rank {min(missing)} was lost before it had listed its batches, so this epoch skips them.")
        # Every loader has now prefetched. A rank whose workers start first would otherwise seem to be the faster one.
        self._group.gather("train on its first batch", None)
        for index, _ in self._claims_to_train:
            before_batch(index)
            if (item := next(items, None)) is None:
                raise ArgumentError(CHANGED_COUNT.format(name=self._name, comparison="fewer"))
            yield index, item[1]
        # As in a plain loop, a loader may also advance its epoch or its generator after its last batch.
        try:
            has_more = next(items, None) is not None
        except RuntimeError as error:
            if not isinstance(error.__cause__, StopIteration):  # A generator has called next() once too often.
                raise
            has_more = True
        if has_more:
            raise ArgumentError(CHANGED_COUNT.format(name=self._name, comparison="more"))
        self._raise_sampler_error()

    def _load_own(self, items: Items, before_batch: Callable[[int], None]) -> Items:
        if self._group.world_size > 1 and self._paused is None:  # Otherwise the epoch's first part has warned.
            _warn_once(NOT_SHARED.format(reason=self._obstacle))
        self._items = items
        end = self.start
        for index, batch in dropwhile(lambda item: item[0] < self.start, items):
            end = index + 1
            if end > self._length:
                self._check_length(end, self._length)
                self.end = self._stop
            self._latest = (index, batch)
            yield index, batch
            before_batch(end)
            if end == self._stop != self._length:  # After its last batch, a loader must be allowed to finish.
                return
        self._raise_sampler_error()
        self._check_length(end, self._length)
        self._items = None
        self.end = end

    @property
    def _relies_on_length(self) -> bool:
        """Whether the loop has probably derived its options from ``len(loader)``, as the guide's loop does."""
        return self._stop != UNLIMITED or (self.start > 0 and self._paused is None)

    def _check_length(self, batches: int, length: int) -> None:
        if length in (batches, UNLIMITED):
            return
        comparison = "more" if batches > length else "fewer"
        if self._is_bypassed:  # It may be replaying the batches that this rank has claimed in an earlier epoch.
            raise ArgumentError(CHANGED_COUNT.format(name=self._name, comparison=comparison))
        if self._relies_on_length:
            raise ArgumentError(
                f"start= and stop= need an exact len(loader), but a loader of length {length} has {comparison} batches "
                "than that in this epoch. Correct its __len__, or remove both options."
            )


def _find_obstacle(offers: dict[int, dict[str, Any]]) -> str | None:
    """Return why the ranks cannot share their batches, or None if they can."""
    for rank, offer in offers.items():
        if offer["obstacle"] is not None:
            return f"The cause is on rank {rank}. {offer['obstacle']}"
    sizes = [offer["samples"] for offer in offers.values()]
    if len(set(sizes)) > 1:
        return f"The ranks' datasets differ in length ({', '.join(map(str, sizes))}). Give each rank the whole dataset."
    return None
