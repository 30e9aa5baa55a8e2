"""A dry run that records each block's output and checks that the blocks together reproduce the model and its loss."""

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
from .auxiliary import seeded_rng
from .partition import Block
from .stage import PrecomputedModel, extract_model_input

LOSS_REQUIREMENT = (
    "With a block-wise method, the loss must call the model once and use only its output, because no block holds the "
    "whole model. Move weight decay to rule= and randomness to augment=."
)


def probe_blocks(run: Run, blocks: Sequence[Block]) -> list[Tensor]:
    """Run the first training samples through the blocks, and return each block's output.

    Raises:
        ArgumentError: If running the blocks in sequence differs from running the model, or if the loss cannot be
            computed from the model's output alone.
    """
    name = type(run.model).__name__
    indices = torch.arange(min(2, len(run.task.train)))
    load_batch = partial(run.task.batch, indices, run.device(0), run.seed, 0)

    # All three passes use the same seed, so that they draw the same dropout masks.
    with seeded_rng(run, 0):
        expected_loss = run.task.loss(copy.deepcopy(run.model), load_batch())
    with seeded_rng(run, 0), _as_argument_error(f"The loss failed without the real model. {LOSS_REQUIREMENT}"):
        expected_output: Any = copy.deepcopy(run.model)(extract_model_input(run.task, load_batch()))

    model = copy.deepcopy(run.model)
    data = load_batch()
    outputs = []
    with seeded_rng(run, 0):
        x = extract_model_input(run.task, data)
        with _as_argument_error(
            f"{name} failed when run block by block. Each block must take one tensor, the previous block's output, "
            "and must not modify it in place."
        ):
            for block in blocks:
                x = block.extract(model)(x.detach().requires_grad_(block.index > 0))
                outputs.append(x.detach())

        if not (isinstance(expected_output, Tensor) and torch.equal(x, expected_output)):
            raise ArgumentError(
                f"{name} cannot be split into blocks because running its modules in sequence differs from its "
                "forward(). Define an in_order() method that returns the modules that forward() applies."
            )
        with _as_argument_error(f"The loss failed on a precomputed output. {LOSS_REQUIREMENT}"):
            loss = run.task.loss(PrecomputedModel(x.detach().requires_grad_()), data)

    if not torch.allclose(loss, expected_loss, rtol=0, atol=0, equal_nan=True):
        raise ArgumentError(
            f"The loss is {expected_loss:g} with the model but {loss:g} with only its output. {LOSS_REQUIREMENT}"
        )
    return outputs


@contextmanager
def _as_argument_error(reason: str) -> Iterator[None]:
    """Re-raise any exception as an `ArgumentError` whose message starts with ``reason``."""
    try:
        yield
    except ArgumentError:
        raise
    except Exception as error:
        raise ArgumentError(f"{reason} Original error: {error}") from error
