"""Packing of GPU tensors into one flat tensor, because the host's time grows with the number of tensors."""

from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

import torch
from torch import Tensor

from ...weights.copying import is_dense
from .streams import is_gpu


class FlatSlice(NamedTuple):
    """The place of one tensor in a flat tensor, in elements."""

    shape: torch.Size
    stride: tuple[int, ...]
    offset: int


Layout = tuple[FlatSlice | None, ...]  # None stands for a missing tensor.


def find_layout(tensors: Sequence[Tensor | None]) -> Layout | None:
    """Return how `pack` arranges tensors, or None unless they are several dense ones of one dtype on one GPU."""
    present = [tensor for tensor in tensors if tensor is not None]
    if len(present) < 2 or not is_gpu(present[0].device):
        return None
    if {(t.dtype, t.device, t.layout) for t in present} != {(present[0].dtype, present[0].device, torch.strided)}:
        return None
    return _arrange(tuple(None if tensor is None else (tensor.shape, tensor.stride()) for tensor in tensors))


@lru_cache(maxsize=64)
def _arrange(formats: tuple[tuple[torch.Size, tuple[int, ...]] | None, ...]) -> Layout | None:
    parts: list[FlatSlice | None] = []
    offset = 0
    for entry in formats:
        if entry is None:
            parts.append(None)
            continue
        shape, stride = entry
        if not is_dense(torch.empty_strided(shape, stride, device="meta")):
            return None
        parts.append(FlatSlice(shape, stride, offset))
        offset += shape.numel()
    return tuple(parts)


def pack(tensors: Sequence[Tensor | None]) -> Tensor:
    """Concatenate the memory of tensors that have a layout, with one kernel. Channels-last order is kept."""
    present = [tensor for tensor in tensors if tensor is not None]
    return torch.cat([t if t.dim() == 1 else t.as_strided((t.numel(),), (1,)) for t in present])


def unpack(flat: Tensor, layout: Layout) -> list[Tensor | None]:
    """Undo `pack` without copying."""
    return [None if part is None else flat.as_strided(*part) for part in layout]
