"""Conversion of a `DataLoader` into a dataset and options. Workers draw batches by index, so they cannot iterate it."""

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    Subset,
    SubsetRandomSampler,
    TensorDataset,
)

from ..errors import ArgumentError


@dataclass(frozen=True)
class WorkerOptions:
    """The arguments of a `DataLoader` that concern its worker processes. `minilayup.loading` applies them.

    Attributes:
        start_method: That of the loader's ``multiprocessing_context``, or None for the program's.
    """

    num_workers: int
    prefetch_factor: int
    persistent_workers: bool
    pin_memory: bool
    timeout: float
    worker_init_fn: Callable[[int], None] | None
    start_method: str | None


def get_worker_options(loader: DataLoader[Any]) -> WorkerOptions | None:
    """Return a loader's `WorkerOptions`, or None if it has no workers."""
    if not loader.num_workers:
        return None
    context = loader.multiprocessing_context
    return WorkerOptions(
        num_workers=loader.num_workers,
        prefetch_factor=loader.prefetch_factor or 2,  # It is None if num_workers was assigned later.
        persistent_workers=loader.persistent_workers,
        pin_memory=loader.pin_memory,
        timeout=loader.timeout,
        worker_init_fn=loader.worker_init_fn,
        start_method=None if context is None else context.get_start_method(),
    )


def check_iteration(loader: DataLoader[Any]) -> None:
    """Raise `ArgumentError` if a loader's class iterates in its own way, which drawing batches by index would skip."""
    for name in ("__iter__", "_get_iterator"):
        if getattr(type(loader), name) is not getattr(DataLoader, name):
            raise ArgumentError(
                f"{type(loader).__name__} defines its own {name}, which would never run, because workers draw batches "
                "by index. Pass a plain DataLoader, and move any change of the batches into its collate_fn. With "
                "Accelerate or Fabric, pass the loader from before prepare() or setup_dataloaders()."
            )


def unpack_loader(loader: DataLoader[Any]) -> tuple[Any, dict[str, Any]]:
    """Return the samples that a loader visits in an epoch, over all ranks, and its ``batch_size`` and ``shuffle``.

    Raises:
        ArgumentError: If its sampler does more than select samples and shuffle them.
    """
    dataset = loader.dataset
    batches = loader.batch_sampler
    if isinstance(dataset, IterableDataset):
        return dataset, {}  # `Rows` rejects it.
    if type(batches) is not BatchSampler:
        name = "batch_size=None" if batches is None else f"batch sampler {type(batches).__name__}"
        raise ArgumentError(f"The DataLoader's {name} is not supported. Pass it a batch_size, or use lu.layup.")

    sampler: Any = batches.sampler
    kind = type(sampler)  # A subclass may draw other samples.
    if kind is SubsetRandomSampler:
        dataset = Subset(dataset, [int(index) for index in sampler.indices])
    elif kind is not DistributedSampler:
        is_plain = kind in (RandomSampler, SequentialSampler) and not getattr(sampler, "replacement", False)
        if not is_plain or len(sampler) != len(dataset):  # type: ignore[arg-type]
            raise ArgumentError(
                f"The DataLoader's sampler, {kind.__name__}, is not supported, because an epoch visits each sample "
                "once. Pass the samples as a Subset, whose indices may repeat, or keep your loop and use lu.layup."
            )
    shuffle = getattr(sampler, "shuffle", kind is not SequentialSampler)
    return dataset, {"batch_size": batches.batch_size, "shuffle": shuffle}


def unpack_test_loader(loader: DataLoader[Any]) -> tuple[Any, list[int]]:
    """Return the samples that a loader's next pass visits on all ranks, in order, and the number in each batch.

    With ``batch_size=None``, each of these samples is a whole batch.

    Raises:
        ArgumentError: If the loader has no batch.
    """
    dataset = loader.dataset
    if isinstance(dataset, IterableDataset):
        return dataset, []  # `Rows` rejects it.
    batches = _list_batches(loader)
    if not batches:
        raise ArgumentError("The DataLoader has no batch. Pass it at least one sample, and drop_last=False.")

    indices = [index for batch in batches for index in batch]
    is_batched = loader.batch_sampler is not None
    is_whole = type(dataset) is TensorDataset and is_batched and indices == list(range(len(dataset)))
    return dataset if is_whole else Subset(dataset, indices), list(map(len, batches))  # Tensors are faster to index.


def _list_batches(loader: DataLoader[Any]) -> list[list[Any]]:
    """Return the dataset indices of each batch, and leave the sampler's generator and rank unchanged."""
    order: Any = BatchSampler(loader.sampler, 1, False) if loader.batch_sampler is None else loader.batch_sampler
    sampler = getattr(order, "sampler", order)
    with ExitStack() as restore:
        if isinstance(generator := getattr(sampler, "generator", None), torch.Generator):
            restore.callback(generator.set_state, generator.get_state())
            if generator is loader.generator:  # A loader first draws a seed for its worker processes.
                torch.empty((), dtype=torch.int64).random_(generator=generator)
        if not isinstance(sampler, DistributedSampler):
            return list(map(list, order))

        restore.callback(setattr, sampler, "rank", sampler.rank)
        batches: list[list[Any]] = []
        for rank in range(sampler.num_replicas):
            sampler.rank = rank
            batches += map(list, order)
        return batches
