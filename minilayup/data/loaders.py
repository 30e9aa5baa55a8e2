"""Conversion of a `DataLoader` into a dataset and options. Workers draw batches by index, so they cannot iterate it."""

from __future__ import annotations

import copy
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    Subset,
    SubsetRandomSampler,
)

from ..errors import ArgumentError, warn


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
    if loader.num_workers:
        warn(
            "A Task does not use the DataLoader's num_workers. Each process loads one sample at a time, which may "
            "limit the speed of every method. To load in parallel, keep your loop with lu.layup or lu.layerwise, or "
            "pass the loader to core.train. To avoid the loading, give the Task tensors and augment=."
        )
    shuffle = getattr(sampler, "shuffle", kind is not SequentialSampler)
    return dataset, {"batch_size": batches.batch_size, "shuffle": shuffle}


def list_batches(loader: DataLoader[Any], samples: int) -> tuple[Tensor, list[int]]:
    """Return the batches that a loader forms in one epoch, over all ranks. A random order is drawn with a fixed seed.

    Args:
        loader: A loader that `unpack_loader` accepts.
        samples: Number of samples that `unpack_loader` returns for it.

    Returns:
        The concatenated sample indices of all batches, int64 [N], and the size of each batch.

    Raises:
        ArgumentError: If ``drop_last=True`` leaves no batch.
    """
    batching: Any = loader.batch_sampler
    sampler = copy.copy(batching.sampler)
    if isinstance(sampler, DistributedSampler):
        orders = []
        for rank in range(sampler.num_replicas):
            sampler.rank = rank
            orders.append(list(sampler))
    else:
        orders = [list(sampler) if isinstance(sampler, SequentialSampler) else permute(samples).tolist()]

    batches = [batch for order in orders for batch in BatchSampler(order, batching.batch_size, batching.drop_last)]
    if not batches:
        raise ArgumentError(
            f"The test DataLoader has no batch, because it drops all {samples} samples. Pass it drop_last=False."
        )
    return torch.tensor([index for batch in batches for index in batch]), list(map(len, batches))


def permute(samples: int) -> Tensor:
    """Return a fixed random order of the indices below ``samples``, without using the global RNG."""
    return torch.randperm(samples, generator=torch.Generator().manual_seed(0))
