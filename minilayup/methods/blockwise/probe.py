"""A dry run that records each block's output and checks that the blocks together reproduce the model and its loss."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ...copying import copy_model, is_compiled
from ...errors import ArgumentError, warn
from ...run import Run
from .auxiliary import seeded_rng
from .partition import Block, sequential_modules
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
        expected_loss = run.task.loss(copy_model(run.model), load_batch()).detach()
    with seeded_rng(run, 0), _as_argument_error(f"The loss failed without the real model. {LOSS_REQUIREMENT}"):
        expected_output: Any = copy_model(run.model)(extract_model_input(run.task, load_batch()))

    model = copy_model(run.model)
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
    _warn_about_skipped_containers(model)
    return outputs


@contextmanager
def run_first_batch(run: Run, blocks: Sequence[Block]) -> Iterator[tuple[list[Tensor], Tensor]]:
    """Run one batch through a copy of the model, and yield each block's output and the loss with their graph."""
    model = copy_model(run.model)
    data = run.task.batch(torch.arange(run.budget.batch_size), run.device(0), run.seed, 0)
    outputs = [extract_model_input(run.task, data)]
    with seeded_rng(run, 0):
        for block in blocks:
            outputs.append(block.extract(model)(outputs[-1]))
        yield outputs[1:], run.task.loss(PrecomputedModel(outputs[-1]), data)


def _warn_about_skipped_containers(model: nn.Module) -> None:
    """Warn about hooks and compilation on containers, because the blocks call the modules inside them directly."""
    called = set(nn.ModuleList(sequential_modules(model)).modules())
    for name, module in model.named_modules():
        hooks = (module._forward_pre_hooks, module._forward_hooks, module._backward_pre_hooks, module._backward_hooks)
        if module not in called and (any(hooks) or is_compiled(module)):
            warn(
                f"Hooks and torch.compile have no effect on '{name or type(model).__name__}' during training, because "
                "block-wise methods call its submodules directly. Apply them to the submodules."
            )


@contextmanager
def _as_argument_error(reason: str) -> Iterator[None]:
    """Re-raise any exception as an `ArgumentError` whose message starts with ``reason``."""
    try:
        yield
    except ArgumentError:
        raise
    except Exception as error:
        raise ArgumentError(f"{reason} Original error: {error}") from error
