"""A task's named metrics, which receive the predictions and targets of the whole test set."""

import copy
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from ...data.batches import describe_batch, map_tensors, tensors
from ...errors import ArgumentError
from ...task import Task
from ...tasks import classification_accuracy, classification_loss, get_logits
from ...weights.replica import device_of
from .score import call_metric, eval_mode, fit_batches, load_test_batches


def compute_named_metrics(model: nn.Module, task: Task, size: int, has_state: bool) -> Iterator[tuple[str, float]]:
    """Yield the name and value of each of the task's ``metrics``. The arguments are those of `score`.

    A metric's exception is raised once the other metrics have been computed.

    Raises:
        ArgumentError: If the predictions cannot be concatenated, or a metric does not return one number.
    """
    pair = fit_batches(partial(_predict, model, task), task, size, has_state)
    errors = []
    for position, (name, metric) in enumerate(task.metrics.items(), start=1):
        arguments = pair if position == len(task.metrics) else copy.deepcopy(pair)  # A metric may change them.
        try:
            value = _isolate(metric)(*arguments)
        except Exception as error:
            value = math.nan
            if all(tensor.isfinite().all() for tensor in tensors(pair[0])):  # A diverged model has no score.
                error.add_note(f"Raised by metrics[{name!r}](predictions, targets), on the whole test set.")
                errors.append(error)
        del arguments
        yield name, _to_number(name, value)
    if errors:
        raise errors[0]


def _predict(model: nn.Module, task: Task, batches: Sequence[Tensor]) -> tuple[Any, Any]:
    """Return the predictions and targets on the CPU, in the order of the test set, from batches of the same sizes."""
    predict = _get_predict(task)
    sizes = list(map(len, batches))
    predictions = []
    targets = []
    with eval_mode(model):
        for batch, count in load_test_batches(task, torch.split(torch.arange(sum(sizes)), sizes), device_of(model)):
            pair = call_metric(predict, model, batch)
            if not isinstance(pair, (tuple, list)) or len(pair) != 2:
                raise ArgumentError(
                    f"predict(module, batch) returned {describe_batch(pair)}. Return a tuple (predictions, targets)."
                )
            predictions.append(_keep(pair[0], count))
            targets.append(_keep(pair[1], count))
    return _concatenate(predictions), _concatenate(targets)


def _get_predict(task: Task) -> Callable[[nn.Module, Any], Any]:
    """Return the task's ``predict``, or the default if a built-in function shows how the model is called."""
    if task.predict is not None:
        return task.predict
    if task.loss is classification_loss or task.accuracy is classification_accuracy:
        return _classify
    raise ArgumentError(
        "metrics= needs predict=, because only the task's own functions know how to call the model. Pass a function "
        "that returns (predictions, targets), such as predict=lambda module, batch: (module(batch[0]), batch[1])."
    )


def _classify(module: nn.Module, batch: Any) -> tuple[Tensor, Any]:
    inputs, targets = batch
    return get_logits(module(inputs)), targets


def _keep(value: Any, count: int) -> Any:
    """Check the predictions or targets of ``count`` samples, and copy them to the CPU."""
    if isinstance(value, Mapping):
        return {key: _keep(item, count) for key, item in value.items()}
    is_array = isinstance(value, (Tensor, np.ndarray)) and value.ndim > 0
    if not is_array and not (isinstance(value, (list, tuple)) and len(value) == count):
        raise ArgumentError(
            f"The predictions or targets of {count} test samples are {describe_batch(value)}. Let predict= return "
            "tensors with a batch dimension, lists with one item per sample, or dicts of these."
        )
    # A view would keep its whole base alive, such as all logits or a loading process's shared memory.
    return map_tensors(lambda tensor: tensor.detach().to("cpu", copy=True), value)


def _concatenate(parts: list[Any]) -> Any:
    first = parts[0]
    if isinstance(first, dict):
        return {key: _concatenate([part[key] for part in parts]) for key in first}
    if isinstance(first, (list, tuple)):
        return list(chain.from_iterable(parts))
    for part in parts:
        if part.shape[1:] != first.shape[1:]:
            raise ArgumentError(
                f"Predictions or targets of the shapes {list(first.shape)} and {list(part.shape)} cannot be "
                "concatenated. If the test batches differ in length, let predict= return one row per token, as in "
                "(logits[mask], labels[mask])."
            )
    return torch.cat(parts) if isinstance(first, Tensor) else np.concatenate(parts)


def _isolate(metric: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    """Return a function as it is, and a module as a copy on the CPU, so that its state does not grow with each call."""
    if not isinstance(metric, nn.Module):
        return metric
    metric = copy.deepcopy(metric).cpu()
    for module in metric.modules():
        if hasattr(module, "distributed_available_fn"):  # Only one rank evaluates, so torchmetrics must not wait.
            vars(module)["distributed_available_fn"] = lambda: False
    return metric


def _to_number(name: str, value: Any) -> float:
    try:
        return float(value)
    except TypeError, ValueError, RuntimeError:
        raise ArgumentError(
            f"metrics[{name!r}] returned {describe_batch(value)} instead of one number. Give each number a name and a "
            "function of its own, or average over the classes, as with average='macro'."
        ) from None
