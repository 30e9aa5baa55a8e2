"""The weights that ranks compare and exchange before and after training."""

from __future__ import annotations

from torch import Tensor, nn

from ..copying import hash_tensors as hash_tensors


def find_differences(digests_by_rank: list[list[str]]) -> list[int]:
    """Return the indices of the tensors that differ between ranks, given each rank's result of `hash_tensors`."""
    return [index for index, digests in enumerate(zip(*digests_by_rank, strict=True)) if len(set(digests)) > 1]


def list_weights(model: nn.Module) -> list[Tensor]:
    """Return a model's parameters and buffers, detached but sharing their storage."""
    return [tensor.detach() for tensor in (*model.parameters(), *model.buffers())]
