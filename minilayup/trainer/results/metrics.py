"""All test metrics of one evaluation: the accuracy, the loss and the task's named metrics.

The loss, the accuracy and ``predict`` each get their own pass over the test set, so a function that changes its batch
or the model's attributes does not affect the others. The built-in classification loss and accuracy change neither, so
they share one forward pass.
"""

import copy
import math
from collections.abc import Callable, Iterator
from typing import Any, cast

from torch import Tensor, nn

from ...errors import warn
from ...task import Task
from ...tasks import classification_accuracy, classification_loss
from .predictions import compute_named_metrics
from .score import score


def measure(
    model: nn.Module, build_model: Callable[[], nn.Module], task: Task, size: int, loss_size: int, has_state: bool
) -> Iterator[tuple[str, float]]:
    """Yield the name and value of each test metric, so that an error loses no earlier one.

    Args:
        model: The model to score.
        build_model: Function that returns the model as it was before any pass, for each further one.
        task: The task that provides the test set and the functions.
        size: Approximate number of samples per test batch.
        loss_size: The same for a custom loss beside an accuracy, which may not allow `enlarge_eval_batch`.
        has_state: As in `fit_batches`.
    """
    if task.accuracy is classification_accuracy and task.loss is classification_loss and not has_state:
        classifier = _AccuracyAndLoss()
        yield "accuracy", score(model, _with_accuracy(task, classifier), size)
        yield "loss", classifier.get_loss()
    else:
        if task.accuracy is not None:  # The loss comes first, because it may read all features that hooks have stored.
            yield "loss", _compute_loss(build_model(), task, loss_size, has_state)
        yield task.score_name, score(model, task, size, has_state)
    if task.metrics:
        yield from compute_named_metrics(build_model(), task, size, has_state)


class _AccuracyAndLoss:
    """A replacement for `classification_accuracy` that also averages the loss of the same outputs."""

    def __init__(self) -> None:
        self._total = 0.0
        self._samples = 0
        self._error: Exception | None = None

    def __call__(self, module: nn.Module, batch: Any) -> Tensor:
        inputs, labels = batch
        output = module(inputs)
        replay = cast(nn.Module, lambda _: output)
        try:
            self._total += len(labels) * float(classification_loss(replay, batch))
            self._samples += len(labels)
        except Exception as error:
            self._error = error
        return classification_accuracy(replay, batch)

    def get_loss(self) -> float:
        """Return the mean loss of the batches so far."""
        if self._error is not None:
            return _report_missing_loss(self._error)
        return self._total / self._samples if self._samples else math.nan


def _compute_loss(model: nn.Module, task: Task, size: int, has_state: bool) -> float:
    try:
        return score(model, _with_accuracy(task, None), size, has_state)
    except Exception as error:
        return _report_missing_loss(error)


def _report_missing_loss(error: Exception) -> float:
    """Warn and return NaN. A task with an accuracy may have a loss that works only in training, as in detection."""
    warn(
        f"The test loss is NaN, because the loss fails on a test batch in evaluation mode ({type(error).__name__}: "
        f"{error}). Training is not affected. To get a test loss, let the function handle `not module.training`."
    )
    return math.nan


def _with_accuracy(task: Task, accuracy: Any) -> Task:
    task = copy.copy(task)  # `dataclasses.replace` would validate the data again.
    task.accuracy = accuracy
    return task
