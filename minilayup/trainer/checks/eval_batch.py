"""Larger evaluation batches for models whose small batches are limited by reading the weights."""

from typing import Any

import torch
from torch import Tensor, nn

from ...data.batches import tensors, to_device
from ...host.process_state import preserve_global_state
from ...task import Task
from ...tasks import classification_accuracy, classification_loss
from ...weights.copying import copy_model, is_compiled, lazy_clone
from ...weights.memory import count_bytes
from ...weights.replica import device_of
from ..results.score import BUILTIN_EVAL_BATCH_SIZE, score_batch

MIN_WEIGHT_BYTES = 2**25  # Smaller models stay in the cache from one batch to the next.
ACTIVATION_FRACTION = 0.25  # Limit on the sum of all activations of a batch, relative to the weights.


def enlarge_eval_batch(task: Task, model: nn.Module, size: int) -> int | None:
    """Return a batch size above ``size`` that needs little memory and gives the same score, or None if in doubt.

    The score must be known to be a mean over samples, all samples must have the same shape, and a trial must show
    that the model's output for a sample does not depend on the rest of its batch.
    """
    weight_bytes = count_bytes(model.parameters())
    is_mean = (task.accuracy or task.loss) in (classification_accuracy, classification_loss) and not task.metrics
    is_worthwhile = weight_bytes >= MIN_WEIGHT_BYTES and 2 * size <= min(len(task.test), BUILTIN_EVAL_BATCH_SIZE)
    if not is_mean or not is_worthwhile or task.test.is_dataset or any(map(is_compiled, model.modules())):
        return None

    try:
        output, activation_bytes = _try_batch(task, model, size)
        factor = int(ACTIVATION_FRACTION * weight_bytes / activation_bytes)
        if factor < 2:
            return None
        longer, _ = _try_batch(task, model, size + 1)
        is_independent = (longer[:size] - output).abs().max() <= 1e-5 * output.abs().max()
    except Exception:  # The model needs a fixed batch size, or has a fault that check_score() then reports.
        return None
    return min(factor * size, BUILTIN_EVAL_BATCH_SIZE) if is_independent else None


def _try_batch(task: Task, model: nn.Module, size: int) -> tuple[Tensor, int]:
    """Score the first test samples, and return the model's output and the bytes of the batch and all module outputs."""
    device = device_of(model)
    batch = to_device(task.test.batch(torch.arange(size)), device)
    sizes = [count_bytes(tensors(batch))]
    outputs: list[Any] = []

    model = copy_model(model, lazy_clone)
    model.eval()
    for module in model.modules():
        module.register_forward_hook(lambda _, inputs, output: sizes.append(count_bytes(tensors(output))))
    model.register_forward_hook(lambda _, inputs, output: outputs.append(output))
    with preserve_global_state([device]):
        score_batch(task, model, batch)
    return outputs[-1], sum(sizes)
