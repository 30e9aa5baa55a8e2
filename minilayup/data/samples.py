"""Rows of training and test data.

A row is one training example and a batch is a few rows, always named by their numbers, so that workers share one copy
of the data and any batch can be formed again. The data sets themselves are in `sets.py`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset, TensorDataset, default_collate

from ..errors import ArgumentError
from .batches import apply, common_length, map_tensors, to_device

LABEL_KEYS = ("label", "labels", "y")


class Rows:
    """Training or test data, reached by row number.

    `source` is a tensor, a tuple, list or dict of tensors (row i is element i of each), a `TensorDataset`, a list of
    rows such as [(x, y), (x, y), ...], or any `torch.utils.data.Dataset` with `len` and `[i]`. Tensors move to a
    device once, as a whole; a Dataset's batches move one by one. `collate_fn` makes a batch of a Dataset's items, as
    in a `DataLoader`. Raises `ArgumentError` for anything else.

    One thread at a time reads a Dataset, since many go to a place in an open file and read there. Where that takes
    longer than training, use processes, which have a Dataset each.
    """

    def __init__(self, source: Any, collate_fn: Callable[[list[Any]], Any] | None = None) -> None:
        self.device: torch.device | None = None
        self.collate_fn = collate_fn
        self._elsewhere: dict[torch.device, Rows] = {}  # the same rows on other devices
        self._reading = threading.Lock()
        if isinstance(source, Rows):
            self.__dict__ |= {**source.__dict__, "_elsewhere": {}}
            return
        if isinstance(source, TensorDataset) and collate_fn is None:
            source = source.tensors
        self.is_dataset = collate_fn is not None or _is_list_of_rows(source)
        if not self.is_dataset and isinstance(source, (Tensor, tuple, list, Mapping)):
            # Whoever computed them may have left a graph behind.
            self.source: Any = map_tensors(as_data, tuple(source) if isinstance(source, list) else source)
            self._count = common_length(self.source)
        else:
            self.is_dataset, self.source = True, source
            self._count = _dataset_length(source, self.collate_fn or default_collate)
        if self._count == 0:
            raise ArgumentError("There are no rows: the source is empty.")

    def __len__(self) -> int:
        return self._count

    def __repr__(self) -> str:
        return f"Rows({self._count:,} of a {type(self.source).__name__})"

    def __getstate__(self) -> dict[str, Any]:
        """What another process is sent: not the copies on other devices."""
        return {**self.__dict__, "_elsewhere": {}, "_reading": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__ |= {**state, "_reading": threading.Lock()}

    def batch(self, indices: Tensor) -> Any:
        """The rows with these numbers (int64 [B]), in this order: the source's structure, every tensor [B, ...]."""
        if self.is_dataset:
            with self._reading:
                items = [self.source[i] for i in indices.tolist()]
            batch = map_tensors(as_data, _collated(items, self.collate_fn))
            return batch if self.device is None else to_device(batch, self.device)
        if self.device is not None:  # once for all tensors; a copy of so few numbers need not be waited for
            indices = indices.to(self.device, non_blocking=True)
        return apply(lambda tensor: _picked(tensor, indices.to(tensor.device)), self.source)

    def to(self, device: torch.device | str) -> Rows:
        """The same rows on `device`."""
        moved = Rows(self)
        moved.device = torch.device(device)
        if not self.is_dataset:
            moved.source = to_device(self.source, device)
        return moved

    def on(self, device: torch.device) -> Rows:
        """The same rows on `device`, moved there when they are first asked for, and then kept."""
        if device == self.device:
            return self
        rows = self._elsewhere.get(device)
        if rows is None:
            rows = self._elsewhere[device] = self.to(device)
        return rows

    def labels(self) -> Tensor | None:
        """Every row's class, int64 [N] on the CPU, or None if the rows do not say.

        The last tensor of a tuple, or the key "label", "labels" or "y", if it holds one whole number a row; for a
        Dataset its `targets`, or else the same places of each item, which reads the whole Dataset once.
        """
        if not self.is_dataset:
            return whole_numbers(_last(self.source), self._count)
        targets = whole_numbers(getattr(self.source, "targets", None), self._count)
        if targets is not None or whole_numbers([_last(self.source[0])], 1) is None:
            return targets
        return whole_numbers([_last(self.source[i]) for i in range(self._count)], self._count)


def as_data(tensor: Tensor) -> Tensor:
    """A tensor that is part of no graph; one that requires gradients, for a loss that differentiates, still does."""
    return tensor.detach().requires_grad_() if tensor.requires_grad else tensor


def _picked(tensor: Tensor, indices: Tensor) -> Tensor:
    """index_select takes a third of the time of tensor[indices] for a batch of 64 pictures."""
    return tensor.detach().index_select(0, indices).requires_grad_(tensor.requires_grad)


def _is_list_of_rows(source: Any) -> bool:
    """Whether it is [(x, y), (x, y), ...], a row each, and not [all x, all y], which has fewer parts than rows."""
    if isinstance(source, list) and type(source) is not list:  # somebody's Dataset
        return True
    if not isinstance(source, list) or not all(isinstance(item, (Tensor, tuple, list, Mapping)) for item in source):
        return False
    try:
        return common_length(source) < len(source)
    except ArgumentError:
        return not all(isinstance(item, Tensor) for item in source)


def _dataset_length(source: Any, collate: Callable[[list[Any]], Any]) -> int:
    """The number of items of a map-style Dataset; `ArgumentError` with the reason if it cannot serve as rows."""
    kind = type(source).__name__
    if isinstance(source, IterableDataset):
        raise ArgumentError(
            f"{kind} is an IterableDataset: it has no row numbers, so workers cannot share it and no "
            "batch could be formed again. Read it into tensors or a map-style Dataset."
        )
    if isinstance(source, DataLoader):
        own = "" if source.collate_fn is default_collate else ", and its `.collate_fn` as Task(collate_fn=...)"
        raise ArgumentError(f"A DataLoader draws its own batches; give its `.dataset` instead{own}.")
    is_dataset = hasattr(source, "__len__") and hasattr(source, "__getitem__")
    if isinstance(source, (np.ndarray, str, bytes)) or not is_dataset:
        raise ArgumentError(
            f"Rows are made from tensors (a tuple or dict of them) or a Dataset that has len() and [i], not from "
            f"{kind}; arrays: torch.as_tensor(array)."
        )
    count = len(source)
    try:
        if count:
            collate([source[0]])
    except TypeError as error:
        raise ArgumentError(
            f"The items of this {kind} cannot be put into a batch; return tensors or numbers. ({error})"
        ) from error
    return count


def _collated(items: list[Any], collate_fn: Callable[[list[Any]], Any] | None) -> Any:
    """Items of a Dataset as one batch.

    Raises: `ArgumentError` where tensors differ in size, as sentences do, and nobody says what to do.
    """
    if collate_fn is not None:
        return collate_fn(items)
    try:
        return default_collate(items)
    except RuntimeError as error:
        raise ArgumentError(
            f"The items of the Dataset cannot be put into a batch: {error}. Pad them to one size, in the Dataset "
            "or, as for a DataLoader, in a function of your own: Task(collate_fn=...)."
        ) from None


def labels_in(batch: Any) -> Tensor | None:
    """The class of each row of a batch, int64 [B]; None if it does not say."""
    last = _last(batch)
    return None if last is None else whole_numbers(last, len(last))


def _last(item: Any) -> Any:
    """Where a label would be: the last of several parts, or under one of the usual keys."""
    if isinstance(item, Mapping):
        return next((item[key] for key in LABEL_KEYS if key in item), None)
    return item[-1] if isinstance(item, (tuple, list)) and len(item) > 1 else None


def whole_numbers(values: Any, count: int) -> Tensor | None:
    """`values` as an int64 tensor if they are `count` whole numbers in one dimension, else None."""
    try:
        tensor = torch.as_tensor(values).cpu()
    except (TypeError, ValueError, RuntimeError):
        return None
    whole = not (tensor.is_floating_point() or tensor.is_complex() or tensor.dtype == torch.bool)
    return tensor.long() if whole and tensor.dim() == 1 and len(tensor) == count else None
