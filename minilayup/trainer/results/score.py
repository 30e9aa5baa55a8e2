"""Evaluation of a model on the test set, in a loader's batches or in batches that fit wherever training fits."""

import inspect
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ...data.batches import count_samples, describe_batch, to_device
from ...errors import ArgumentError, warn
from ...task import Task
from ...weights.modes import get_modes, set_modes
from ...weights.replica import device_of

BUILTIN_EVAL_BATCH_SIZE = 500


def eval_batch_size(task: Task, batch_size: int) -> int:
    """Return the approximate batch size for evaluation, given the training batch size.

    Custom tasks use the training batch size, which is known to fit in memory. Larger batches are faster, but only for
    the built-in tasks are they known to fit and to leave the score unchanged.
    """
    return batch_size if task.recipe is None else max(BUILTIN_EVAL_BATCH_SIZE, batch_size)


def is_target_met(score: float, target: float, is_accuracy: bool) -> bool:
    """Return whether a score is finite and at least as good as a target. A float32 mean can round 75% down."""
    return math.isfinite(score) and bool(score >= target * (1 - 1e-6) if is_accuracy else score <= target)


def split_indices(rows: int, size: int, is_exact: bool = False) -> list[Tensor]:
    """Split the indices of a dataset into batches whose sizes differ by at most one.

    Samples are assigned at random with a fixed seed, so that a dataset sorted by length or class still gives
    comparable batches.

    Args:
        rows: Number of samples in the dataset.
        size: Approximate batch size.
        is_exact: Whether all batches but the last have exactly ``size`` samples instead.

    Returns:
        One sorted int64 tensor of sample indices per batch.
    """
    order = torch.randperm(rows, generator=torch.Generator().manual_seed(0))
    batches = order.split(size) if is_exact else order.tensor_split(max(1, round(rows / size)))
    return [indices.sort().values for indices in batches]


def split_test_set(task: Task, size: int, is_exact: bool = False) -> Sequence[Tensor]:
    """Return the indices of a test loader's own batches, or of batches of about ``size`` samples for other data."""
    if task.test._batch_sizes:
        return torch.split(torch.arange(len(task.test)), task.test._batch_sizes)
    return split_indices(len(task.test), size, is_exact)


def load_test_batches(task: Task, batches: Sequence[Tensor], device: torch.device) -> Iterator[tuple[Any, int]]:
    """Yield batches of `split_test_set` on ``device``, each with its number of samples.

    Raises:
        ArgumentError: If the loader has ``batch_size=None`` and the batch's fields do not tell that number.
    """
    for indices, batch in zip(batches, task.test._batches(batches), strict=True):
        yield to_device(batch, device), _count_prebatched(batch) if task.test._is_prebatched else len(indices)


def _count_prebatched(batch: Any) -> int:
    try:
        return count_samples(batch)
    except ArgumentError:
        raise ArgumentError(
            f"The test DataLoader has batch_size=None, and the size of its batch {describe_batch(batch)} is unknown. "
            "Return only tensors whose first dimension indexes the samples. Or, to weight all items equally, pass "
            "batch_size=1 and collate_fn=lambda items: items[0]."
        ) from None


def score(model: nn.Module, task: Task, size: int, has_state: bool = False) -> float:
    """Compute a model's test accuracy, or its test loss if the task defines no accuracy.

    The model runs in evaluation mode on the batches of `fit_batches`. Each batch is weighted by its size.
    """
    return fit_batches(partial(_score_batches, model, task), task, size, has_state, is_valid=math.isfinite)


def fit_batches[T](
    compute: Callable[[Sequence[Tensor]], T],
    task: Task,
    size: int,
    has_state: bool,
    is_valid: Callable[[T], bool] = lambda _: True,
) -> T:
    """Call a function with the batches of `split_test_set`, and return its result.

    A model that ``has_state`` may carry one hidden state per sample from training, so its batches have exactly ``size``
    samples. If the smaller last batch gives an error or an invalid result, the function gets the usual batches. If that
    fails too, the last batch is left out.
    """
    batches = split_test_set(task, size, is_exact=has_state)
    has_remainder = has_state and not task.test._batch_sizes and len(batches[-1]) < len(batches[0])
    if not has_remainder:
        return compute(batches)

    for candidate in (batches, split_test_set(task, size)):
        with suppress(Exception):  # An error that the batch size does not cause is raised below.
            if is_valid(value := compute(candidate)):
                return value
    value = compute(batches[:-1])
    if is_valid(value):
        warn(f"The scores leave out the last {len(batches[-1])} test samples. The model needs batches of {size}.")
    return value


def _score_batches(model: nn.Module, task: Task, batches: Sequence[Tensor]) -> float:
    device = device_of(model)
    total = 0.0
    samples = 0
    with eval_mode(model), criterion_eval_mode(task):
        for batch, count in load_test_batches(task, batches, device):
            try:
                total += count * score_batch(task, model, batch)
            except Exception:  # Many metrics reject the outputs of a diverged model, which has no score.
                if not _has_non_finite_loss(task, model, batch):
                    raise
                total = math.nan
            samples += count
    return total / samples


def _has_non_finite_loss(task: Task, model: nn.Module, batch: Any) -> bool:
    """Return whether the loss of a test batch can be computed, and is NaN or infinite."""
    with suppress(Exception):  # Not every loss supports evaluation mode.
        return not math.isfinite(call_metric(task.loss, model, batch))
    return False


@contextmanager
def eval_mode(model: nn.Module) -> Iterator[None]:
    """Switch a model to evaluation mode, and restore each submodule's previous mode on exit."""
    modes = get_modes(model)
    model.eval()
    try:
        yield
    finally:
        set_modes(modes)


@contextmanager
def criterion_eval_mode(task: Task) -> Iterator[None]:
    """While the loss is scored, switch the modules that it refers to, such as a memory bank, to evaluation mode."""
    values = [] if task.accuracy else [getattr(task.loss, "__self__", task.loss), *get_variables(task.loss).values()]
    modules = [module for value in values if isinstance(value, nn.Module) for module in value.modules()]
    switched = [module for module in modules if getattr(module, "training", False)]  # A frozen ScriptModule has none.
    for module in switched:
        module.training = False
    try:
        yield
    finally:
        for module in switched:
            module.training = True


def get_variables(loss: Any) -> dict[str, Any]:
    """Return the attributes, bound arguments and outer variables of a loss function."""
    variables: dict[str, Any] = dict(getattr(getattr(loss, "__self__", loss), "__dict__", {}))
    if isinstance(loss, partial):
        variables |= {f"argument {index}": value for index, value in enumerate(loss.args)} | loss.keywords
        loss = loss.func
    if inspect.isfunction(loss):
        with suppress(ValueError):  # A variable of the closure has no value yet.
            found = inspect.getclosurevars(loss)
            variables |= {**found.globals, **found.nonlocals}
    return variables


def score_batch(task: Task, model: nn.Module, data: Any) -> float:
    """Compute the accuracy on one batch, or the loss if the task defines no accuracy. Either can be NaN, as for 0/0.

    Raises:
        ArgumentError: If the value is not one number, or an accuracy is an integer tensor or lies outside [0, 1].
    """
    value = call_metric(task.accuracy or task.loss, model, data)
    if isinstance(value, (Mapping, tuple, list)) or (isinstance(value, Tensor) and value.numel() != 1):
        raise ArgumentError(
            f"{task.score_name}(module, batch) returned {describe_batch(value)} for a test batch. Return one number, "
            "the mean over the batch. Name any further metrics in Task(metrics=...)."
        )
    is_count = isinstance(value, Tensor) and not value.is_floating_point()
    if task.accuracy is not None and (is_count or float(value) < 0 or float(value) > 1):
        raise ArgumentError(
            f"accuracy(module, batch) returned {float(value):g} for a test batch. Return the fraction of correct "
            "predictions as a float between 0 and 1, such as correct.float().mean()."
        )
    return float(value)


def call_metric(metric: Callable[[nn.Module, Any], Any], model: nn.Module, data: Any) -> Any:
    """Call ``metric(model, data)`` under ``torch.no_grad()``, and retry with gradients enabled if it needs them.

    Some metrics differentiate with respect to their inputs, such as a gradient penalty or forces derived from a
    potential.
    """
    try:
        with torch.no_grad():
            return metric(model, data)
    except RuntimeError as error:
        if "does not require grad" not in str(error):
            raise

    with torch.enable_grad():
        value = metric(model, data)
    return value.detach() if isinstance(value, Tensor) else value
