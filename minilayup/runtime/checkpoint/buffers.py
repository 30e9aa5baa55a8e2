"""The numbers of a run as they are saved: weights, momentum, counts, but not frozen weights that have not changed."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from ...run import Run


def numbers_of(run: Run) -> list[Any]:
    """Copies of all pieces of the run's memory; None for frozen weights that are as in the initial model."""
    first = _frozen(run.model)
    unchanged = {
        own.data_ptr()
        for replica in run.replicas
        if replica.here
        for own, initial in zip(_frozen(replica.module), first, strict=True)
        if torch.equal(own, initial.to(own.device))
    }
    return run.memory.save(unchanged)


def put_back(run: Run, saved: list[Any]) -> None:
    """Put what `numbers_of` has copied into a run that has just been put together.

    Runs that were saved in format 1 have no place for frozen weights.

    Raises: as `minilayup.memory.Memory.load`.
    """
    frozen = {own.data_ptr() for replica in run.replicas if replica.here for own in _frozen(replica.module)}
    apart = [isinstance(piece, Tensor) and piece.data_ptr() in frozen for piece in run.memory.pieces]
    if len(saved) == len(apart) - sum(apart):
        rest = iter(saved)
        saved = [None if is_frozen else next(rest) for is_frozen in apart]
    run.memory.load(saved)


def _frozen(model: nn.Module) -> list[nn.Parameter]:
    return [p for p in model.parameters() if not p.requires_grad and p.numel()]
