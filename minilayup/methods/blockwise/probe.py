"""A dry run that records each block's output and checks that the blocks together reproduce the model and its loss."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ...data.batches import to_device
from ...errors import ArgumentError, warn
from ...runtime.run import Run
from ...weights.copying import copy_model, has_same_values, is_compiled
from ...weights.replica import non_trainable_tensors
from .auxiliary import seeded_rng
from .partition import ModuleRange, sequential_modules
from .placement import copy_block
from .stage import PrecomputedModel, extract_model_input

LOSS_REQUIREMENT = (
    "With a block-wise method, the loss must call the model once and use only its output, because no block holds the "
    "whole model. Move weight decay to rule= and randomness to augment=."
)


def probe_blocks(run: Run, blocks: Sequence[ModuleRange]) -> list[Tensor]:
    """Run the first training samples through the blocks, and return each block's output.

    Raises:
        ArgumentError: If running the blocks in sequence differs from running the model, or if the loss cannot be
            computed from the model's output alone.
    """
    name = type(run.model).__name__
    load_batch = partial(load_first_samples, run, 2)

    # All three passes use the same seed, so that they draw the same dropout masks.
    with seeded_rng(run, 0):
        expected_loss = run.task.loss(_copy_whole_model(run), load_batch()).detach()
    with seeded_rng(run, 0), _as_argument_error(f"The loss failed without the real model. {LOSS_REQUIREMENT}"):
        expected_output: Any = _copy_whole_model(run)(extract_model_input(run.task, load_batch()))

    model = _copy_whole_model(run)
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

        if not (isinstance(expected_output, Tensor) and _is_reproduced(x, expected_output)):
            raise ArgumentError(
                f"{name} cannot be split into blocks because running its modules in sequence differs from its "
                "forward(). Define an in_order() method that returns the modules that forward() applies."
            )
        with _as_argument_error(f"The loss failed on a precomputed output. {LOSS_REQUIREMENT}"):
            loss = run.task.loss(PrecomputedModel(x.detach().requires_grad_()), data)

    if not _is_reproduced(loss, expected_loss):
        raise ArgumentError(
            f"The loss is {expected_loss:g} with the model but {loss:g} with only its output. {LOSS_REQUIREMENT}"
        )
    _warn_about_skipped_containers(model)
    if len(run.devices) > 1:
        with seeded_rng(run, 0):
            _check_placement(run, blocks, load_batch())
    return outputs


def load_first_samples(run: Run, count: int) -> Any:
    """Load a batch of up to ``count`` training samples onto the first device, for a trial pass."""
    indices = torch.arange(min(count, len(run.task.train)))
    return run.task.batch(indices, run.device(0), run.seed, 0)


def _copy_whole_model(run: Run) -> nn.Module:
    """Copy the initial model to the first device. In a worker process, ``run.model`` is on the CPU."""
    device = run.device(0)
    return copy_model(run.model, lambda weight: weight.detach().to(device, copy=True)).to(device)


def _is_reproduced(actual: Tensor, expected: Tensor) -> bool:
    """Return whether two results are equal, up to rounding on a GPU, where some kernels add in a varying order."""
    if actual.shape != expected.shape:
        return False
    tolerance = 0.0
    if not expected.is_cpu:
        tolerance = max(2e-6, torch.finfo(expected.dtype).eps) * float(expected.detach().nan_to_num().abs().max())
    return torch.allclose(actual.to(expected.dtype), expected, rtol=0, atol=tolerance, equal_nan=True)


def _check_placement(run: Run, blocks: Sequence[ModuleRange], data: Any) -> None:
    """Check that each block and the loss run on their own device, and modify no tensor that another device needs."""
    model = _copy_whole_model(run)
    users: dict[Tensor, set[torch.device]] = {}
    modified = set()
    x = extract_model_input(run.task, data)
    for block in blocks:
        device = run.device(block.index)
        module = copy_block(model, block, device)
        with _as_argument_error(
            f"Block {block.index} failed on {device}. Register each tensor that a module uses as its own parameter or "
            "buffer, and create new tensors on the device of its input, or pass a single device."
        ):
            x = module(x.to(device)).detach()
        for original, copied in zip(non_trainable_tensors(block.extract(model)), non_trainable_tensors(module)):
            users.setdefault(original, set()).add(device)
            if not has_same_values(copied, original):
                modified.add(original)

    for name, tensor in (*model.named_buffers(), *model.named_parameters()):
        if tensor in modified and len(users[tensor]) > 1:
            raise ArgumentError(
                f"Blocks on different devices share '{name}', which changes in the forward pass. "
                "Give each block its own module, or pass a single device."
            )
    for device in run.devices:
        with _as_argument_error(
            f"The loss failed on {device}. Move the tensors that it uses, such as class weights, to the device of the "
            "model's output, or pass a single device."
        ):
            run.task.loss(PrecomputedModel(x.to(device).detach().requires_grad_()), to_device(data, device))


@contextmanager
def run_first_batch(run: Run, blocks: Sequence[ModuleRange]) -> Iterator[tuple[list[Tensor], Tensor]]:
    """Run one batch through a copy of the model, and yield each block's output and the loss with their graph."""
    model = _copy_whole_model(run)
    data = load_first_samples(run, run.budget.batch_size)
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
