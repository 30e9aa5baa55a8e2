"""Serialization of the weights and reports that ranks exchange before and after training."""

from __future__ import annotations

import io
from typing import Any

import torch
from torch import Tensor, nn

from ..copying import hash_tensors as hash_tensors


def pack(value: Any) -> bytes:
    """Serialize plain Python values and tensors."""
    buffer = io.BytesIO()
    torch.save(value, buffer)
    return buffer.getvalue()


def unpack(packed: bytes) -> Any:
    """Deserialize the output of `pack` to the CPU without executing any code in it."""
    return torch.load(io.BytesIO(packed), weights_only=True, map_location="cpu")


def find_differences(digests_by_rank: list[list[str]]) -> list[int]:
    """Return the indices of the tensors that differ between ranks, given each rank's result of `hash_tensors`."""
    return [index for index, digests in enumerate(zip(*digests_by_rank, strict=True)) if len(set(digests)) > 1]


def list_weights(model: nn.Module) -> list[Tensor]:
    """Return a model's parameters and buffers, detached but sharing their storage."""
    return [tensor.detach() for tensor in (*model.parameters(), *model.buffers())]
