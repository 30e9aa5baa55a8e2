"""Batch sampling, and IID and non-IID sharding of a dataset across workers."""

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ..errors import ArgumentError, number, positive_int
from .batches import describe
from .samples import Rows, to_labels

IntArray = NDArray[np.int64]

CACHED_EPOCHS = 4


def derive_generator(seed: int, *keys: int) -> torch.Generator:
    """Create a CPU generator whose draws are independent for each combination of a seed and keys."""
    # PyTorch's CPU generator uses only the low 32 bits of a seed, so hash all numbers into 32 bits.
    hashed = np.random.SeedSequence(seed, spawn_key=keys).generate_state(1).item()
    return torch.Generator().manual_seed(hashed)


class Stream:
    """An infinite batch sampler with random access.

    Each epoch visits every sample once. Epochs are concatenated, so a batch may span two of them and always has
    exactly ``batch_size`` samples. Batch ``k`` depends only on the seed and ``k``, so threads may request batches
    in any order.

    Args:
        rows_or_indices: A dataset, its number of samples, or the sample indices of a shard (int64 [N]).
        batch_size: Samples per batch.
        seed: Seed for shuffling.
        shuffle: Whether to reshuffle every epoch. If False, every epoch has the original order.

    Raises:
        ArgumentError: If ``batch_size`` exceeds the number of samples.
    """

    def __init__(self, rows_or_indices: Rows | Tensor | int, batch_size: int, seed: int, shuffle: bool = True) -> None:
        if isinstance(rows_or_indices, Tensor):
            self._indices = rows_or_indices.cpu()
        elif isinstance(rows_or_indices, Rows):
            self._indices = torch.arange(len(rows_or_indices))
        else:
            self._indices = torch.arange(positive_int("rows", rows_or_indices))
        self.batch_size = positive_int("batch_size", batch_size)
        self.seed = positive_int("seed", seed, at_least=0)
        self.shuffle = shuffle
        self._epoch_cache: dict[int, Tensor] = {}

        if self._indices.dim() != 1 or self._indices.dtype != torch.int64:
            raise ArgumentError(f"Sample indices must be a 1-D int64 tensor, but got {describe(self._indices)}.")
        if self.batch_size > len(self._indices):
            raise ArgumentError(
                f"batch_size={batch_size} exceeds the {len(self._indices)} samples that a worker can draw from. "
                "Use a smaller batch size."
            )

    def rows(self, k: int) -> Tensor:
        """Return the sample indices of batch ``k`` (from 0), int64 [batch_size]. Treat the result as read-only."""
        epoch, start = divmod(k * self.batch_size, len(self._indices))
        batch = self._get_epoch_order(epoch)[start : start + self.batch_size]
        missing = self.batch_size - len(batch)
        if missing == 0:
            return batch
        return torch.cat([batch, self._get_epoch_order(epoch + 1)[:missing]])

    def _get_epoch_order(self, epoch: int) -> Tensor:
        """Return all sample indices in the order in which an epoch visits them."""
        if not self.shuffle:
            return self._indices

        order = self._epoch_cache.get(epoch)
        if order is None:
            rng = derive_generator(self.seed, epoch)
            order = self._indices[torch.randperm(len(self._indices), generator=rng)]

            # The cache is replaced rather than mutated, so it needs no lock. A race only repeats the shuffle.
            entries = [*self._epoch_cache.items(), (epoch, order)]
            self._epoch_cache = dict(entries[-CACHED_EPOCHS:])
        return order


def shards(labels: Tensor | int, workers: int, skew: float, seed: int) -> list[Tensor]:
    """Partition a dataset into one shard per worker, with adjustable label skew.

    For ``0 < skew < 1``, the samples of each class are divided in proportions drawn from a symmetric Dirichlet
    distribution over the workers, with concentration ``alpha = (1 - skew) / skew``. Shard sizes then differ too.
    Small shards are filled up from the largest one to a quarter of the average size, and to at least one sample.

    Controlling skew through alpha follows Hsu, Qi and Brown 2019, arXiv 1909.06335, who draw once per worker, over
    the classes. Drawing once per class follows Yurochkin et al. 2019, arXiv 1905.12022.

    Args:
        labels: Integer class labels [N], or just N for unlabeled data, which requires ``skew=0``.
        workers: Number of shards.
        skew: From 0, a random (IID) split into equal shards, to 1, equal shards of the samples sorted by label.
            A skew of 0.5 corresponds to alpha = 1.
        seed: Seed for the split.

    Returns:
        One sorted int64 tensor of sample indices per worker. Every sample is in exactly one shard.
    """
    workers = positive_int("workers", workers)
    skew = number("skew", skew, low=0, high=1)
    rng = np.random.default_rng(positive_int("seed", seed, at_least=0))
    count = len(labels) if isinstance(labels, Tensor) and labels.dim() else positive_int("labels", labels)
    classes = to_labels(labels, count)
    if workers > count:
        raise ArgumentError(f"workers={workers} exceeds the {count} samples to shard. Use fewer workers.")

    order = rng.permutation(np.arange(count, dtype=np.int64))
    if skew == 0:
        partition = np.array_split(order, workers)
    elif classes is None:
        raise ArgumentError(
            f"skew={skew} needs labels to build non-IID shards, but the data has none. "
            "Use skew=0, or samples whose last element is an integer class label."
        )
    elif skew == 1:
        sorted_by_label = order[np.argsort(classes.numpy()[order], kind="stable")]
        partition = np.array_split(sorted_by_label, workers)
    else:
        partition = _split_dirichlet(order, classes.numpy()[order], workers, alpha=(1 - skew) / skew, rng=rng)
        _fill_small_shards(partition, min_size=max(1, count // (4 * workers)))
    return [torch.from_numpy(np.sort(shard)) for shard in partition]


def _split_dirichlet(
    indices: IntArray, labels: IntArray, workers: int, alpha: float, rng: np.random.Generator
) -> list[IntArray]:
    """Divide each class among the workers in Dirichlet proportions. ``labels[i]`` is the class of ``indices[i]``."""
    alpha = min(max(alpha, 1e-6), 1e9)  # Avoids overflow and underflow for a skew very close to 0 or 1.
    chunks_by_worker: list[list[IntArray]] = [[] for _ in range(workers)]
    for label in np.unique(labels):
        members = indices[labels == label]
        proportions = rng.dirichlet(np.full(workers, alpha))
        boundaries = np.rint(np.cumsum(proportions)[:-1] * len(members)).astype(np.int64)
        for worker, chunk in enumerate(np.split(members, boundaries)):
            chunks_by_worker[worker].append(chunk)
    return [rng.permutation(np.concatenate(chunks)) for chunks in chunks_by_worker]


def _fill_small_shards(partition: list[IntArray], min_size: int) -> None:
    """Move samples from the largest shard to the smallest, in place, until every shard has ``min_size`` samples."""
    while True:
        sizes = [len(shard) for shard in partition]
        missing = min_size - min(sizes)
        if missing <= 0:
            return

        # The largest shard has at least 4 * min_size samples (or 2 if min_size is 1), so it stays large enough.
        smallest = sizes.index(min(sizes))
        largest = sizes.index(max(sizes))
        partition[smallest] = np.concatenate([partition[smallest], partition[largest][:missing]])
        partition[largest] = partition[largest][missing:]
