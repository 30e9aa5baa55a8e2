"""The ``DataLoader`` and the samplers inside the object that a loop passes to `minilayup.layup.enumerate`."""

import copy
import inspect
import os
from collections.abc import Callable, Iterable, Iterator, Sized
from contextlib import contextmanager
from itertools import product, takewhile
from typing import Any

from torch import Tensor, nn
from torch.utils.data import (
    DataLoader,
    Dataset,
    IterableDataset,
    RandomSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

# The attributes with which samplers declare their shard. Accelerate's have the last name of each list.
RANK_NAMES = ("rank", "_rank", "global_rank", "process_index")
WORLD_SIZE_NAMES = ("num_replicas", "_num_replicas", "world_size", "_world_size", "num_processes")
RANDOM_ORDERS = (RandomSampler.__iter__, SubsetRandomSampler.__iter__, WeightedRandomSampler.__iter__)


class LoaderParts:
    """The parts of a loader, which may be a ``DataLoader``, a wrapper around some, or any other iterable.

    Attributes:
        loader: The outermost object.
        length: Its length, or else that of its ``DataLoader``, or else None.
        sources: The parts that allow weak references. Some stay the same if a loop creates the wrappers again.
        kind: A value that is equal for such wrappers.
        data_loader: The ``DataLoader`` if there is exactly one, or else None.
        sampler: The sampler from which that ``DataLoader`` gets its batches, or None.
        samplers: The samplers of each ``DataLoader``, with those that are nested in them.
        has_position: Whether the loader can restore its own position, through ``load_state_dict``.
    """

    def __init__(self, loader: Iterable[Any]) -> None:
        self.loader = loader
        parts = _list_nested(loader, Iterable, is_leaf=_is_data_loader)
        data_loaders = list(filter(_is_data_loader, parts))
        self._data_loader_count = len(data_loaders)
        self.data_loader: Any = data_loaders[0] if len(data_loaders) == 1 else None
        self.length = get_length(loader if isinstance(loader, Sized) else self.data_loader)
        self.sources = [part for part in data_loaders or parts if type(part).__weakrefoffset__]
        self.kind = (type(loader), *map(id, data_loaders))
        self.sampler: Any = None if self.data_loader is None else self.data_loader._index_sampler
        self.samplers = [sampler for each in data_loaders for sampler in _list_samplers(each)]
        streams = [each.dataset for each in data_loaders if isinstance(each.dataset, IterableDataset)]
        # Accelerate's wrapper always has that method, but its __class__ is that of the loader that implements it.
        self._resumable = [part.__class__ for part in parts + streams if hasattr(part.__class__, "load_state_dict")]
        self.has_position = bool(self._resumable)

    @property
    def can_list(self) -> bool:
        """Whether the sampler has an end, and the loader does not need it to save and restore a position."""
        return get_length(self.sampler) is not None and not self.has_position

    @property
    def is_plain(self) -> bool:
        """Whether the loader certainly yields one item for each batch of the sampler."""
        return self.loader is self.data_loader and type(self.loader).__iter__ is DataLoader.__iter__

    def find_obstacle(self, rank: int, ranks: int) -> str | None:
        """Return why the loader is not a shard whose batches other ranks can load, with any remedy, or else None."""
        name = type(self.loader).__name__
        if self._data_loader_count > 1:
            return f"This {name} holds {self._data_loader_count} DataLoaders instead of one."
        if self.data_loader is None and isinstance(self.loader, Iterator):
            return (
                f"This {name} object is an iterator in which no DataLoader can be found. Pass the DataLoader without "
                "enumerate(), zip() or iter() around it, as in context.enumerate(tqdm(loader))."
            )
        if self.data_loader is None:
            return f"No DataLoader can be found in this {name}. If it wraps one, keep that in an ordinary attribute."

        dataset = self.data_loader.dataset
        if isinstance(dataset, IterableDataset):
            return f"{type(dataset).__name__} is an IterableDataset, which cannot load another rank's samples by index."
        if self.has_position:
            return f"{self._resumable[0].__name__} has load_state_dict, and sharing would make its position wrong."
        if get_length(dataset) is None:
            return f"The dataset ({type(dataset).__name__}) has no length by which to compare it with the other ranks'."

        sampler_names = " around ".join(type(sampler).__name__ for sampler in self.samplers)
        if (batches := get_length(self.sampler)) is None:
            return f"The sampler ({sampler_names}) has no length, so its batches cannot be listed."
        if self.length not in (None, batches):
            return f"This {name} has the length {self.length}, but its sampler has {batches} batches."
        shards = [
            shard
            for sampler in self.samplers
            for shard in product(_get_integers(sampler, RANK_NAMES), _get_integers(sampler, WORLD_SIZE_NAMES))
        ]
        if not shards:
            return (
                f"The sampler ({sampler_names}) does not have both of the attributes rank and num_replicas. Use a "
                "DistributedSampler over the whole dataset, or add them to a sampler that selects a shard of it."
            )
        if (rank, ranks) not in shards:
            declared_rank, declared_ranks = shards[0]
            return (
                f"The sampler ({sampler_names}) declares rank {declared_rank} of {declared_ranks}, but the process is "
                f"rank {rank} of {ranks}. Give the sampler the process's values."
            )
        return None

    def get_epochs(self) -> list[int]:
        """Return the values that ``set_epoch`` has given the samplers."""
        return [epoch for sampler in self.samplers for epoch in _get_integers(sampler, ["epoch"])]

    def find_unseeded_sampler(self) -> Any:
        """Return a sampler that draws another order from the global generator whenever it is iterated, or None."""
        random = (sampler for sampler in self.samplers if getattr(type(sampler), "__iter__", None) in RANDOM_ORDERS)
        return next((sampler for sampler in random if sampler.generator is None), None)

    @contextmanager
    def replace_sampler(self, iterate: Callable[[], Iterator[Any]]) -> Iterator[None]:
        """Make the ``DataLoader`` take its batches from ``iterate()``, for a pass that begins inside this context."""
        self._set_sampler(_SamplerProxy(self.sampler, iterate))
        try:
            yield
        finally:
            self._set_sampler(self.sampler)

    def _set_sampler(self, sampler: Any) -> None:
        loader = self.data_loader
        name = "sampler" if loader.batch_sampler is None else "batch_sampler"
        vars(loader)[name] = sampler  # A DataLoader does not allow assigning it.
        if loader._iterator is not None:  # With persistent workers, every pass uses the same iterator.
            loader._iterator._index_sampler = sampler


class _SamplerProxy:
    """An object that behaves like a sampler, whose epoch a loader may set, except that it yields other batches."""

    def __init__(self, sampler: Any, iterate: Callable[[], Iterator[Any]]) -> None:
        vars(self).update(_sampler=sampler, _iterate=iterate, _process=os.getpid())

    def __iter__(self) -> Any:
        return self._iterate() if os.getpid() == self._process else iter(self._sampler)  # A wrapper may fork.

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        return copy.copy, (self._sampler,)

    def __len__(self) -> int:
        return len(self._sampler)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sampler, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._sampler, name, value)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:  # For isinstance.
        return self._sampler.__class__


def get_length(value: Any) -> int | None:
    """Return an object's length, or None. A ``DataLoader`` has ``__len__`` even if its sampler has no length."""
    try:
        return len(value)
    except TypeError, NotImplementedError:
        return None


def _is_data_loader(value: Any) -> bool:
    return issubclass(type(value), DataLoader)  # isinstance would also accept Accelerate's wrapper.


def _get_integers(owner: Any, names: Iterable[str]) -> list[int]:
    return [value for name in names if isinstance(value := getattr(owner, name, None), int)]


def _list_samplers(loader: DataLoader[Any]) -> list[Any]:
    # Lightning keeps a sampler in a Dataset of its own. A dataset that knows its rank says nothing about the sampler.
    parts = _list_nested(loader._index_sampler, (Iterable, Dataset), is_leaf=lambda part: part is loader.dataset)
    return [part for part in parts if part is not loader.dataset and not isinstance(part, Dataset)]


def _list_nested(outer: Any, kinds: Any, is_leaf: Callable[[Any], bool]) -> list[Any]:
    """Return an object, the instances of some types that it holds, and those that they hold in turn."""

    def is_part(value: Any) -> bool:
        has_variables = hasattr(value, "__dict__") or inspect.isgenerator(value)
        return has_variables and isinstance(value, kinds) and not isinstance(value, (Tensor, nn.Module))

    found = [outer]
    seen = {id(outer)}
    for part in found:  # The list grows until it has them all.
        if is_leaf(part):
            continue
        variables = inspect.getgeneratorlocals(part) if inspect.isgenerator(part) else getattr(part, "__dict__", {})
        for variable in list(variables.values()):
            values = variable if type(variable) in (list, tuple) else [variable]
            for value in takewhile(is_part, values):  # A list of samples or indices may be long.
                if id(value) not in seen:
                    seen.add(id(value))
                    found.append(value)
    return found
