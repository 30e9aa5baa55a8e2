"""The score of a model on the test rows, in parts of about a training batch: what the run could do, this can."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from ...data.batches import to_device
from ...errors import ArgumentError
from ...task import Task

AT_ONCE = 500  # test rows of a ready-made task


def rows_at_once(task: Task, batch_size: int) -> int:
    """About how many test rows are scored together: a batch, as the run has shown that it can compute one.  More would
    be faster, but only of the ready-made tasks it is known that there is room, and that the score stays the same."""
    return batch_size if task.recipe is None else max(AT_ONCE, batch_size)


def parts(rows: int, size: int) -> list[Tensor]:
    """All row numbers, in parts of about ``size`` whose lengths differ by one at most: int64 tensors.

    Which rows are together is drawn, always alike, so that rows in order of their length or class make equal parts.
    """
    order = torch.randperm(rows, generator=torch.Generator().manual_seed(0))
    return [part.sort().values for part in order.tensor_split(max(1, round(rows / size)))]


def device_of(model: nn.Module) -> torch.device:
    """Where a model's weights lie."""
    return next((parameter.device for parameter in model.parameters()), torch.device("cpu"))


def score(model: nn.Module, task: Task, size: int) -> float:
    """Accuracy on the test rows (the loss for tasks without an accuracy), in evaluation mode: the mean over `parts` of
    about ``size`` rows, weighted by their rows."""
    device, total = device_of(model), 0.0
    with evaluating(model):
        for part in parts(len(task.test), size):
            total += len(part) * rated(task, model, to_device(task.test.batch(part), device))
    return total / len(task.test)


@contextmanager
def evaluating(model: nn.Module) -> Iterator[None]:
    """Inside, the model is in evaluation mode; afterwards each of its modules is in the mode that it was in."""
    before = [(module, module.training) for module in model.modules()]
    model.eval()
    try:
        yield
    finally:
        for module, training in before:
            module.training = training


def rated(task: Task, model: nn.Module, data: Any) -> float:
    """The accuracy of one batch, or its loss for tasks without an accuracy.

    Raises: `ArgumentError` when an accuracy is no share of the rows.
    """
    found = measured(task.accuracy or task.loss, model, data)
    counted = isinstance(found, Tensor) and not found.is_floating_point()
    if task.accuracy is not None and (counted or not 0 <= float(found) <= 1):
        raise ArgumentError(
            f"the accuracy of some test rows is {float(found):g}: accuracy(module, batch) must return the share of the "
            "batch that is right, 0 to 1, such as right.float().mean()"
        )
    return float(found)


def measured(measure: Callable[[nn.Module, Any], Any], model: nn.Module, data: Any) -> Any:
    """What a function says of a batch, without a graph, unless it differentiates by its inputs itself, as a gradient
    penalty does, or forces that are the slope of a potential."""
    try:
        with torch.no_grad():
            return measure(model, data)
    except RuntimeError as error:
        if "does not require grad" not in str(error):
            raise
    with torch.enable_grad():
        found = measure(model, data)
    return found.detach() if isinstance(found, Tensor) else found
