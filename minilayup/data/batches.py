"""Utilities for batches: nested tuples, lists and dicts of tensors whose first dimension indexes the samples."""

import copy
from collections import UserDict
from collections.abc import Mapping
from numbers import Number
from types import NoneType
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ..core.batches import map_tensors as map_tensors
from ..core.batches import to_device as to_device
from ..errors import ArgumentError, positive_int


def split(batch: Any, parts: int) -> list[Any]:
    """Split a nested batch along its first dimension into ``parts`` equal micro-batches with the same structure."""
    positive_int("parts", parts)
    count = count_samples(tensors(batch) or batch)
    if count == 0 or count % parts:
        raise ArgumentError(
            f"A batch of {count} samples cannot be split into {parts} equal micro-batches. Use a divisor of {count}."
        )

    size = count // parts
    return [_select(batch, slice(start, start + size), count) for start in range(0, count, size)]


def _select(batch: Any, rows: slice, count: int) -> Any:
    """Return some rows of a nested batch of ``count`` samples. Unlike `map_tensors`, this cuts a list of strings."""
    if isinstance(batch, Mapping):
        selected = copy.copy(batch) if isinstance(batch, UserDict) else {}
        selected.update({key: _select(value, rows, count) for key, value in batch.items()})
        return selected
    if isinstance(batch, (tuple, list)):
        # default_collate turns several strings per sample into tuples, each with one string from every sample.
        is_transposed = all(isinstance(item, tuple) and list(map(type, item)) == [str] * count for item in batch)
        if len(batch) == count and not tensors(batch) and not is_transposed:
            return batch[rows]
        items = [_select(value, rows, count) for value in batch]
        return type(batch)(*items) if hasattr(batch, "_fields") else type(batch)(items)
    if batch is None:
        return None
    if getattr(batch, "shape", ())[:1] != (count,):
        raise ArgumentError(
            f"Micro-batches need fields whose first dimension indexes the samples, but got {describe(batch)}. "
            "Give each field one entry per sample, or pass micro_batches=1."
        )
    return batch[rows]


def upload(tensor: Tensor, device: torch.device) -> Tensor:
    """Move a temporary tensor to ``device``, without waiting for the device's queued work where that is safe.

    CUDA has read pageable host memory by the time the call returns. MPS may read it after it has been freed
    (https://github.com/pytorch/pytorch/issues/189690).
    """
    return tensor.to(device, non_blocking=device.type not in ("cpu", "mps"))


def tensors(batch: Any) -> list[Tensor]:
    """Return all tensors of a nested batch as a flat list."""
    return [leaf for leaf in _list_leaves(batch) if isinstance(leaf, Tensor)]


def _list_leaves(batch: Any) -> list[Any]:
    if not isinstance(batch, (tuple, list, Mapping)):
        return [batch]
    items = batch.values() if isinstance(batch, Mapping) else batch
    return [leaf for item in items for leaf in _list_leaves(item)]


def clone(batch: Any) -> Any:
    """Return a copy of a nested batch that shares neither memory nor autograd history with it."""
    return map_tensors(lambda tensor: tensor.detach().clone().requires_grad_(tensor.requires_grad), batch)


def get_signature(batch: Any) -> Any:
    """Return a value that is equal for two nested batches if they differ at most in the values of their GPU tensors.

    An object of an unknown class may hold anything, so the signature of a batch that has one equals no other.
    """
    if isinstance(batch, Tensor):
        values = batch.tolist() if batch.is_cpu else None  # Such as the batch sizes of a PackedSequence.
        is_dense = batch.layout == torch.strided and not batch.is_nested
        return (batch.shape, batch.dtype, batch.requires_grad, values) if is_dense else object()
    if isinstance(batch, (tuple, list)):
        return type(batch), *map(get_signature, batch)
    if isinstance(batch, Mapping):
        return tuple(batch), *map(get_signature, batch.values())
    return (type(batch), batch) if isinstance(batch, (NoneType, Number, str, bytes)) else object()


def get_nbytes(tensor: Tensor) -> int:
    """Return the size of a dense tensor, or of a sparse tensor's values and indices."""
    return tensor._values().nbytes + tensor._indices().nbytes if tensor.is_sparse else tensor.nbytes


def count_samples(batch: Any) -> int:
    """Return the size of the first dimension, which all tensors of a nested batch must share.

    Raises:
        ArgumentError: If the sizes differ, or if a leaf is not a tensor with at least one dimension.
    """
    leaves = _list_leaves(batch)
    for leaf in leaves:
        if isinstance(leaf, np.ndarray):
            raise ArgumentError("NumPy arrays are not supported as data. Convert them with torch.as_tensor(array).")
        if not isinstance(leaf, Tensor) or leaf.dim() == 0:
            raise ArgumentError(
                f"Data must consist of tensors whose first dimension indexes the samples, but got {describe(leaf)}."
            )

    counts = {len(leaf) for leaf in leaves}
    if len(counts) != 1:
        raise ArgumentError(
            f"All tensors must have the same number of samples (first dimension), but got {sorted(counts)}. If each "
            "tensor is one variable-length sample, such as a sentence, batch them with Task(collate_fn=...)."
        )
    return counts.pop()


def describe(value: Any) -> str:
    """Describe a value for an error message: a tensor by its dtype and shape, anything else by its type."""
    if isinstance(value, Tensor):
        return f"a {value.dtype} tensor of shape {tuple(value.shape)}"
    return type(value).__name__


def describe_batch(data: Any) -> str:
    """Describe a nested batch by its dtypes and shapes, such as "(float32 [64, 1, 28, 28], int64 [64])"."""
    if isinstance(data, Tensor):
        return f"{str(data.dtype).removeprefix('torch.')} {list(data.shape)}"
    if isinstance(data, Mapping):
        return "{" + ", ".join(f"{key!r}: {describe_batch(value)}" for key, value in data.items()) + "}"
    if isinstance(data, (tuple, list)):
        return "(" + ", ".join(map(describe_batch, data)) + ")"
    return type(data).__name__
