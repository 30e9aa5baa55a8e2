"""The order in which rows are visited, and who owns which."""

from __future__ import annotations

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ..errors import ArgumentError, number, positive_int
from .batches import describe
from .samples import Rows, whole_numbers

IntArray = NDArray[np.int64]


class Stream:
    """The endless order in which rows are visited: every row once an epoch, each epoch shuffled anew.

    `rows_or_indices` is a `Rows`, the number of rows, or the row numbers of a shard (int64 [N]). The epochs follow one
    another without a gap and are cut into batches of exactly `batch_size` rows, across their borders too. Batch k
    depends on the seed and k alone, so threads may ask in any order. `shuffle=False`: the rows in the order given,
    again and again. Raises `ArgumentError` if a batch is larger than an epoch.
    """

    def __init__(self, rows_or_indices: Rows | Tensor | int, batch_size: int, seed: int, shuffle: bool = True) -> None:
        given = len(rows_or_indices) if isinstance(rows_or_indices, Rows) else rows_or_indices
        self._indices = given.cpu() if isinstance(given, Tensor) else torch.arange(positive_int("rows", given))
        self.batch_size = positive_int("batch_size", batch_size)
        self.seed = positive_int("seed", seed, at_least=0)
        self.shuffle = shuffle
        if self._indices.dim() != 1 or self._indices.dtype != torch.int64:
            raise ArgumentError(f"Row numbers are a 1-D int64 tensor; given: {describe(self._indices)}.")
        if self.batch_size > len(self._indices):
            raise ArgumentError(
                f"batch_size={batch_size} is not allowed: there are only {len(self._indices)} rows to draw from."
            )
        self._recent: dict[int, Tensor] = {}

    def rows(self, k: int) -> Tensor:
        """Row numbers of batch k (0, 1, 2, ...): int64 [batch_size]. Not to be written into: it may be a view."""
        epoch, start = divmod(k * self.batch_size, len(self._indices))
        batch = self._epoch(epoch)[start : start + self.batch_size]
        missing = self.batch_size - len(batch)
        return batch if missing == 0 else torch.cat([batch, self._epoch(epoch + 1)[:missing]])

    def _epoch(self, epoch: int) -> Tensor:
        if not self.shuffle:
            return self._indices
        order = self._recent.get(epoch)
        if order is None:
            # torch's CPU generator reads only the lowest 32 bits of a seed: hash seed and epoch into those.
            mixed = np.random.SeedSequence(self.seed, spawn_key=(epoch,)).generate_state(1).item()
            order = self._indices[torch.randperm(len(self._indices), generator=torch.Generator().manual_seed(mixed))]
            # The dict is replaced, never changed, so threads need no lock; two that race merely do the work twice.
            self._recent = {**dict(list(self._recent.items())[-3:]), epoch: order}
        return order


def shards(labels: Tensor | int, workers: int, skew: float, seed: int) -> list[Tensor]:
    """Deal all rows out to the workers: one int64 tensor of row numbers each, ascending, no row twice.

    `labels` is every row's class (whole numbers, [N]), or just N if the rows have none. `skew` says how different the
    shares are. 0: a random split into equal parts. 1: the rows sorted by label and cut into equal parts. Between: each
    label's rows are shared out by a draw from a symmetric Dirichlet distribution over the workers with concentration
    alpha = (1 - skew) / skew, so 0.5 means alpha = 1, and sizes differ too; a worker that the draws starve gets rows
    from the largest, up to 1/(4 workers) of all and at least one. Source for alpha as a dial of skew: Hsu, Qi and Brown
    2019, arXiv 1909.06335 (one draw a worker, over labels); for one draw a label: Yurochkin et al. 2019, arXiv
    1905.12022.
    """
    workers, skew = positive_int("workers", workers), number("skew", skew, 0, 1)
    random = np.random.default_rng(positive_int("seed", seed, at_least=0))
    count = len(labels) if isinstance(labels, Tensor) and labels.dim() else positive_int("labels", labels)
    classes = whole_numbers(labels, count)
    if workers > count:
        raise ArgumentError(f"workers={workers} is not allowed: there are only {count} rows to share.")
    order = random.permutation(np.arange(count, dtype=np.int64))
    if skew == 0:
        parts = np.array_split(order, workers)
    elif classes is None:
        raise ArgumentError(
            f"skew={skew} needs labels, because it says how unevenly they are shared out; these rows have none. Use "
            "skew=0, or rows whose last part is one whole number (the class) a row."
        )
    elif skew == 1:
        parts = np.array_split(order[np.argsort(classes.numpy()[order], kind="stable")], workers)
    else:
        parts = _dirichlet(classes.numpy()[order], order, workers, (1 - skew) / skew, random)
    return [torch.from_numpy(np.sort(part)) for part in parts]


def _dirichlet(
    classes: IntArray, order: IntArray, workers: int, alpha: float, random: np.random.Generator
) -> list[IntArray]:
    """Deal out the shuffled rows `order`, whose classes are `classes`, label by label."""
    pieces: list[list[IntArray]] = [[] for _ in range(workers)]
    for label in np.unique(classes):
        mine = order[classes == label]
        # The bounds keep a skew next to 0 or 1 from over- or underflowing inside the draw.
        shares = random.dirichlet(np.full(workers, min(max(alpha, 1e-6), 1e9)))
        cuts = np.rint(np.cumsum(shares)[:-1] * len(mine)).astype(np.int64)
        for worker, piece in enumerate(np.split(mine, cuts)):
            pieces[worker].append(piece)
    parts = [random.permutation(np.concatenate(piece)) for piece in pieces]
    least = max(1, len(order) // (4 * workers))
    while (need := least - min(map(len, parts))) > 0:
        # The largest has at least the mean, four times `least` (or 2 rows if that is 1): it cannot starve in turn.
        poor, rich = min(range(workers), key=lambda w: len(parts[w])), max(range(workers), key=lambda w: len(parts[w]))
        parts[poor], parts[rich] = np.concatenate([parts[poor], parts[rich][:need]]), parts[rich][need:]
    return parts
