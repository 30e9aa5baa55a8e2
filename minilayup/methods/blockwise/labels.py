"""The labels of classification tasks, for methods whose blocks are told them."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor

from ...budget import Batch
from ...data.samples import labels_in
from ...errors import ArgumentError
from ...run import Run


def count_classes(run: Run, logits: Tensor) -> int:
    """How many classes the task has, where its rows have labels and the model gives a number for each class.

    Args:
        logits: what the model computes, for an example.

    Raises: `ArgumentError` for other tasks.
    """
    rows = torch.arange(min(100, len(run.task.train)))
    found = labels_in(run.task.batch(rows, run.device(0), run.seed, 0))
    if found is None or logits.dim() != 2 or int(found.max()) >= logits.shape[1]:
        raise ArgumentError(
            f"{run.plan.method} tells each block the labels, and {run.task.name} has none that it knows: rows must be "
            "(x, y) with a whole number y, and the model must compute a number for each class. Greedy() and "
            "DNI(conditioned=False) need no labels"
        )
    return logits.shape[1]


def labels(batch: Batch) -> Tensor:
    """The labels of a batch, int64 [B]."""
    found = labels_in(batch.data)
    assert found is not None  # `count_classes` has looked
    return found


def one_hot(batch: Batch, classes: int) -> Tensor:
    """The labels of a batch, [B, classes]; zeros where there is none, for which torch's losses write -100."""
    return F.one_hot(labels(batch).clamp(min=-1) + 1, classes + 1)[:, 1:].float()
