"""Checks that run before training, so that mistakes fail early and on the calling thread.

The ``check_*`` functions raise `ArgumentError`. Those that call the user's loss or accuracy use a copy of the model
and leave the RNG state unchanged.
"""

import math
import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from ...data.batches import describe_batch, tensors, to_device
from ...errors import ArgumentError, check_type, choose, ignore_warnings, number, positive_int
from ...host.process_state import SharedContext, preserve_global_state
from ...runtime.gpu.formats import AUTOCAST_DTYPES, Loss, apply_formats
from ...task import Task
from ...weights.copying import copy_model, lazy_clone
from ...weights.hooks import leaves
from ...weights.replica import device_of
from ..config.plan import Plan
from ..results.predictions import compute_named_metrics
from ..results.score import call_metric, criterion_eval_mode, eval_mode, load_test_batches, score_batch, split_test_set

_FORCE_EAGER = SharedContext(lambda: torch.compiler.set_stance("force_eager"))


def check_slow(slow: Mapping[Any, float], allowed: Set[int | str]) -> None:
    """Check that each simulated straggler exists and has a slowdown factor of at least 1.

    Args:
        slow: Slowdown factors by worker index or thread group.
        allowed: The worker indices and thread group names of the run.
    """
    for key, factor in slow.items():
        number(f"slow[{key!r}]", factor, low=1)
        if isinstance(key, str):
            choose("slow", key, sorted(name for name in allowed if isinstance(name, str)))
        elif isinstance(key, bool) or key not in allowed:
            last_worker = max(worker for worker in allowed if isinstance(worker, int))
            raise ArgumentError(f"The key {key!r} of slow= is not a worker. Use an index from 0 to {last_worker}.")


def check_seeds(seeds: int | Sequence[int]) -> tuple[int, ...]:
    """Validate a sequence of seeds and return it as a tuple. A count ``n`` stands for the seeds 0 to ``n - 1``."""
    if hasattr(seeds, "tolist"):  # A NumPy array or a tensor is not a `Sequence`.
        seeds = seeds.tolist()
    if not isinstance(seeds, Sequence) or isinstance(seeds, str):
        return tuple(range(positive_int("seeds", seeds)))
    if not seeds:
        raise ArgumentError("seeds=[] is empty. Pass the number of seeds, or a list with at least one seed.")
    return tuple(positive_int("seeds", seed, at_least=0) for seed in seeds)


def check_formats(autocast: str | None, channels_last: bool) -> None:
    """Check that ``autocast`` is None or names a supported dtype, and that ``channels_last`` is a boolean."""
    if autocast is not None:
        choose("autocast", autocast, AUTOCAST_DTYPES)
    check_type("channels_last", channels_last, bool, "True or False")


def check_data(task: Task, model: nn.Module, batch_size: int) -> None:
    """Reject training or test data whose NaN or infinite values make the loss non-finite.

    Such values are allowed if the loss masks them, as with NaN for a missing label. Only tensors are scanned; a
    Dataset is not read.
    """
    device = device_of(model)
    for split, samples in (("train", task.train), ("test", task.test)):
        if samples.is_dataset or not has_nonfinite_values(samples.source):
            continue

        masks = [
            ~torch.isfinite(tensor).reshape(len(samples), -1).all(dim=1)
            for tensor in tensors(samples.source)
            if tensor.is_floating_point()
        ]
        is_nonfinite = torch.stack(masks).any(dim=0)
        # Form a full batch that starts with the affected samples.
        indices = is_nonfinite.to(torch.uint8).argsort(descending=True, stable=True)[:batch_size]
        first = indices[0]
        if split == "test" and samples._batch_sizes:  # The loss may work only on the loader's own batches.
            indices = next(indices for indices in split_test_set(task, batch_size) if first in indices)
        batch = to_device(samples.batch(indices), device)

        with _trial_call(f"the loss of {split} samples with NaN or infinite values", batch, device):
            loss = float(call_metric(task.loss, copy_model(model, lazy_clone), batch))
        if not math.isfinite(loss):
            raise ArgumentError(
                f"The {split} data has NaN or infinite values, first in sample {first}, and they make the loss "
                f"{loss}. If they mark missing labels, mask them in the loss: set known = ~y.isnan(), then compare "
                "prediction[known] with y[known]."
            )


def compute_trial_loss(plan: Plan, model: nn.Module, start: int = 0) -> Tensor:
    """Return a model's loss on the `Plan.load_trial_batch`, in the plan's precision and memory format."""
    device = device_of(model)
    loss_function = apply_formats(plan.task.loss, device, plan.autocast, plan.channels_last)
    return loss_function(model, plan.load_trial_batch(device, start))


@contextmanager
def isolate_trial(plan: Plan) -> Iterator[None]:
    """Keep a trial pass from compiling graphs of its own, from changing the RNG state and from issuing warnings."""
    # Importing the compiler would take seconds, and needs a writable cache folder.
    stance = _FORCE_EAGER if "torch._dynamo" in sys.modules else nullcontext()
    with stance, preserve_global_state(plan.devices), ignore_warnings():  # flex_attention warns if it is not compiled.
        yield


def try_loss(loss_function: Loss, model: nn.Module, data: Any, stashed: bool = False) -> tuple[nn.Module, Tensor]:
    """Compute the loss of one batch on a copy of the model, and check that the model can be trained with it.

    Exceptions from the loss function propagate.

    Args:
        loss_function: Function from a module and a batch to the loss.
        model: The initial model.
        data: One training batch.
        stashed: Whether the run uses weight stashing, where each batch computes on a separate copy of the weights.

    Returns:
        The copy of the model and its loss.

    Raises:
        ArgumentError: If the loss is not a finite scalar tensor, does not depend on the model, or depends on trainable
            tensors outside it. Also if the forward pass replaces a parameter, or modifies a stashed one.
    """
    model_copy = copy_model(model, lazy_clone)
    parameters = set(model_copy.parameters())
    device = device_of(model)

    def compute_loss(description: str) -> Tensor:
        with _trial_call(description, data, device):
            return loss_function(model_copy, data)

    loss = compute_loss("the loss of the first batch")
    _check_loss_value(loss, data)
    _check_parameters_not_replaced(model_copy, parameters)
    if stashed:
        _check_parameters_not_modified(before=model, after=model_copy)

    external = [leaf for leaf in leaves(loss) if leaf not in parameters]
    if external:
        # A loss may differentiate with respect to the batch, or to temporary tensors, which are new on every call.
        second_loss = compute_loss("the loss of the first batch a second time")
        persistent = set(leaves(second_loss)) - set(tensors(data))
        external = [leaf for leaf in external if leaf in persistent]
    if external:
        shapes = ", ".join(str(tuple(leaf.shape)) for leaf in external)
        raise ArgumentError(
            f"The loss depends on trainable tensors outside the model, of shape {shapes}, which would never be "
            "updated. Make them parameters of the model, or call .detach() on them if they should not be trained."
        )

    return model_copy, loss


def find_unused(model: nn.Module, loss: Tensor) -> list[str]:
    """Return the names of the trainable parameters that a loss does not depend on."""
    used = set(leaves(loss))
    return [name for name, parameter in model.named_parameters() if parameter.requires_grad and parameter not in used]


def check_score(task: Task, model: nn.Module, batch_size: int, has_state: bool = False) -> None:
    """Evaluate a copy of the model on one test batch of each size that evaluation will use.

    Named metrics get the whole test set, because one such as AUC may reject a batch that lacks a class. Later
    evaluations report errors as NaN scores, so that they never lose a trained model.

    Args:
        task: The task that provides the test data and the metric.
        model: The initial model.
        batch_size: Approximate number of samples per test batch.
        has_state: As in `score`. Such a model need not accept a smaller last batch.

    Raises:
        ArgumentError: If the accuracy is not a fraction between 0 and 1, or a named metric is not a number.
    """
    device = device_of(model)
    model_copy = copy_model(model, lazy_clone)

    test_batches = split_test_set(task, batch_size, is_exact=has_state)
    first, last = test_batches[0], test_batches[-1]
    is_last_optional = has_state and not task.test._batch_sizes
    batches = [first] if len(first) == len(last) or is_last_optional else [first, last]
    for batch, count in load_test_batches(task, batches, device):
        description = f"the {task.score_name} of {count} test samples"
        with _trial_call(description, batch, device), eval_mode(model_copy), criterion_eval_mode(task):
            score_batch(task, model_copy, batch)
    if task.metrics:
        with preserve_global_state([device]):
            dict(compute_named_metrics(model_copy, task, batch_size, has_state))


def has_nonfinite_values(data: Any) -> bool:
    """Return whether any floating-point tensor in a nested batch contains a NaN or an infinity."""
    return any(count_non_finite(tensor) for tensor in tensors(data) if tensor.is_floating_point())


def count_non_finite(tensor: Tensor) -> Counter[str]:
    """Count how often "nan", "inf" and "-inf" occur in a tensor. The result is empty if all values are finite."""
    if tensor.is_complex():
        tensor = torch.view_as_real(tensor.resolve_conj())
    # The sum needs no extra memory, so test it first. The 8-bit formats are for storage and have no sum.
    if not tensor.is_floating_point() or tensor.itemsize == 1 or math.isfinite(tensor.detach().sum()):
        return Counter()
    tests = {"nan": torch.isnan, "inf": torch.isposinf, "-inf": torch.isneginf}
    return +Counter({name: int(test(tensor).sum()) for name, test in tests.items()})


def _check_loss_value(loss: Any, batch: Any) -> None:
    """Check that the loss of the first batch is a finite scalar tensor that requires gradients."""
    if not isinstance(loss, Tensor) or loss.dim() != 0:
        actual = f"a tensor of shape {tuple(loss.shape)}" if isinstance(loss, Tensor) else type(loss).__name__
        if hasattr(loss, "loss"):
            fix = "Return its .loss attribute, as in module(**batch).loss."
        else:
            fix = "Return the mean over the batch, as in losses.mean()."
        raise ArgumentError(f"The loss must be a scalar tensor, not {actual}. {fix}")

    if not torch.isfinite(loss):
        if has_nonfinite_values(batch):
            hint = "The batch has NaN or infinite values, so check the data."
        else:
            hint = "The data is finite, so check the model and the loss function."
        raise ArgumentError(f"The loss of the first batch is {loss.item()} before any training. {hint}")

    if not loss.requires_grad:
        raise ArgumentError(
            "The loss does not depend on the model's trainable parameters. "
            "Compute it from the output of the module argument, without detaching it."
        )


def _check_parameters_not_replaced(model: nn.Module, originals: set[nn.Parameter]) -> None:
    """Check that a forward pass has not assigned a new `nn.Parameter` to the model."""
    for name, parameter in model.named_parameters():
        if parameter not in originals:
            raise ArgumentError(
                f"The model replaces its parameter '{name}' during the forward pass, and the optimizer would not train "
                f"the new one. Modify it in place instead: with torch.no_grad(): self.{name}.copy_(...)."
            )


def _check_parameters_not_modified(before: nn.Module, after: nn.Module) -> None:
    """Check that a forward pass has not changed any weights, because weight stashing would discard the change."""
    for (name, parameter), original in zip(after.named_parameters(), before.parameters()):
        if not torch.equal(parameter, original):
            raise ArgumentError(
                f"The model modifies its parameter '{name}' during the forward pass. With weights='stashed', each "
                "batch uses a copy of the weights, so the change would be lost. Use weights='live'."
            )


@contextmanager
def _trial_call(description: str, batch: Any, device: torch.device) -> Iterator[None]:
    """Preserve the RNG state around a call to a user's function, and add the batch's shapes to any exception.

    The exception is annotated rather than wrapped, because its traceback points to the user's code.
    """
    try:
        with preserve_global_state([device]):
            yield
    except Exception as error:
        error.add_note(
            f"Raised before training, while computing {description}. "
            f"The function was called with (module, batch), where batch is {describe_batch(batch)}."
        )
        raise
