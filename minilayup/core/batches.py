"""Traversal of batches, which may be tensors or nested tuples, lists and dicts of tensors."""

import copy
from collections import UserDict
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.nn.utils.rnn import PackedSequence


def to_device(batch: Any, device: torch.device | str) -> Any:
    """Return a nested batch with all tensors on ``device``. Other values are passed through."""
    # Even a .to() that does nothing releases the GIL, and a switch between threads takes time.
    return map_tensors(lambda tensor: tensor if tensor.device == device else tensor.to(device), batch)


def map_tensors(change: Callable[[Tensor], Tensor], batch: Any) -> Any:
    """Apply the function ``change`` to each tensor of a nested batch. Other values are passed through."""
    if isinstance(batch, Tensor):
        return change(batch)
    if isinstance(batch, PackedSequence):  # PyTorch needs its batch_sizes on the CPU.
        data, _, sorted_indices, unsorted_indices = map_tensors(change, tuple(batch))
        return PackedSequence(data, batch.batch_sizes, sorted_indices, unsorted_indices)
    if isinstance(batch, (tuple, list)):
        items = [map_tensors(change, value) for value in batch]
        is_named_tuple = hasattr(batch, "_fields")
        return type(batch)(*items) if is_named_tuple else type(batch)(items)
    if isinstance(batch, UserDict):  # Such as a tokenizer's BatchEncoding, which has attributes too.
        batch = copy.copy(batch)
        batch.data = map_tensors(change, dict(batch))
        return batch
    if isinstance(batch, Mapping):
        return {key: map_tensors(change, value) for key, value in batch.items()}
    return batch
