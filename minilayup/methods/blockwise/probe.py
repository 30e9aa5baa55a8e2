"""What each block computes for a few rows, as an example of its form; and whether the whole model does the same."""

from __future__ import annotations

import copy
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor

from ...errors import ArgumentError
from ...run import Run
from .auxiliary import drawing
from .partition import Block
from .stage import Computed, input_of

ONCE = (
    "the loss must call the model once and use nothing but its output, for no block has the whole model: leave weight "
    "decay to rule=, and random numbers to augment="
)


def examples(run: Run, blocks: Sequence[Block]) -> list[Tensor]:
    """The output of each block for the first training rows.

    Raises: `ArgumentError` if the blocks, one after the other, do not compute what the model does, or if the loss is
        another one where it has only the model's output.
    """
    refused = f"{type(run.model).__name__} cannot be cut into blocks:"
    batch = partial(run.task.batch, torch.arange(min(2, len(run.task.train))), run.device(0), run.seed, 0)
    with drawing(run, 0):
        whole = run.task.loss(copy.deepcopy(run.model), batch())
    with drawing(run, 0), _explained(ONCE):  # the same dropout
        expected: Any = copy.deepcopy(run.model)(input_of(run.task, batch()))
    model, data, outputs = copy.deepcopy(run.model), batch(), []
    with drawing(run, 0):
        x = input_of(run.task, data)
        with _explained(
            f"{refused} each must compute from one tensor, the output of the one before, and not change it"
        ):
            for block in blocks:
                x = block.of(model)(x.detach().requires_grad_(block.index > 0))
                outputs.append(x.detach())
        if not (isinstance(expected, Tensor) and torch.equal(x, expected)):
            raise ArgumentError(
                f"{refused} its modules one after the other compute something else than its forward() does. Give it a "
                "method in_order() that returns what it applies"
            )
        with _explained(ONCE):
            loss = run.task.loss(Computed(x.detach().requires_grad_()), data)
    if not torch.allclose(loss, whole, rtol=0, atol=0, equal_nan=True):
        raise ArgumentError(f"{ONCE}. It is {loss:g} with the output alone, and {whole:g} with the model")
    return outputs


@contextmanager
def _explained(reason: str) -> Iterator[None]:
    """Whatever is raised inside becomes an `ArgumentError` with a reason."""
    try:
        yield
    except ArgumentError:
        raise
    except Exception as error:
        raise ArgumentError(f"{reason} ({error})") from error
