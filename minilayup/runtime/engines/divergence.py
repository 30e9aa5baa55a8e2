"""Checks that training could continue from a run's state, so that a diverged run never replaces a good checkpoint."""

from __future__ import annotations

import math
from collections import Counter
from contextlib import suppress
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from ..copying import address
from ..gpu.formats import apply_formats
from ..plan import Plan
from ..replica import Replica, non_trainable_tensors
from ..results.evaluate import Evaluator, find_non_finite_layers
from ..results.score import device_of, eval_mode
from ..run import Run
from .group import Group
from .preflight import load_trial_batch
from .process_state import preserve_global_state

# Both factors apply to the initial magnitude, or to 1 if that is smaller, because losses and weights may start at zero.
DOUBTFUL_LOSS_GROWTH = 1e4
SUSPICIOUS_WEIGHT_GROWTH = 100.0


class Health(NamedTuple):
    """The findings about a run's state. Both are empty for a healthy run.

    Attributes:
        defect: Why the state must not be written at all.
        doubt: Why it must not replace an existing checkpoint.
    """

    defect: str = ""
    doubt: str = ""


def describe_diverged_weights(run: Run) -> str:
    """Return a phrase that names the first layer with non-finite weights, or an empty string."""
    names = [name for replica in _get_own_replicas(run) for name in find_non_finite_layers(replica.layers)]
    return f"the weights of layer '{names[0]}' are not finite" if names else ""


def check_health(plan: Plan, run: Run, evaluator: Evaluator, initial_counts: Counter[Any], group: Group) -> Health:
    """Check the state of a run with finite weights. All ranks call this together and get the same result.

    The loss and the dataset may have their own state, such as a generator, so they are called only on suspicion.

    Args:
        plan: The training configuration.
        run: The paused or finished run.
        evaluator: Its evaluator.
        initial_counts: The result of `count_non_finite_state` before training. Those values are intentional.
        group: The ranks of the run.
    """
    replicas = _get_own_replicas(run)
    buffers = [name for replica in replicas for name in _find_non_finite_buffers(run, replica)]
    initial_losses = [plan.traits.initial_loss, evaluator.points[0].score]  # An accuracy is at most 1.
    limit = DOUBTFUL_LOSS_GROWTH * max([1.0, *(abs(loss) for loss in initial_losses if math.isfinite(loss))])
    losses = [evaluator.points[-1].loss, evaluator.get_recent_loss(*evaluator.loss_totals())]
    has_grown = any(loss > limit for loss in losses) or _have_weights_grown(plan, replicas)
    has_defect = bool(count_non_finite_state(run) - initial_counts)

    # The loss may contain a collective, so all ranks must call it equally often.
    has_defect, has_grown, has_buffers = map(any, zip(*group.all_gather([has_defect, has_grown, bool(buffers)])))
    if has_defect:
        return Health(defect="the state of the optimizer or the method is not finite")
    if not has_grown and not has_buffers:
        return Health()

    # An infinite variance ruins a normalization layer, although its output stays finite.
    problems = [f"the buffer '{name}' is not finite" for name in buffers if _is_norm_statistic(run.model, name)]
    for replica in replicas[:1] if run.identical and not has_buffers else replicas:
        with preserve_global_state(plan.devices):
            if problem := _try_loss(plan, evaluator.copy_replica(replica), limit, in_both_modes=has_buffers):
                problems.append(f"the loss of worker {replica.worker}'s model {problem}")
    return Health(doubt=group.share(f"Training may have diverged: {problems[0]}" if problems else ""))


def _find_non_finite_buffers(run: Run, replica: Replica) -> list[str]:
    """Return the names of the buffers that have gained non-finite values in training."""
    names = {tensor: name for name, tensor in (*run.model.named_buffers(), *run.model.named_parameters())}
    found = []
    for buffer, initial in zip(replica.buffers(), non_trainable_tensors(run.model), strict=True):
        if address(buffer) != address(initial):
            counts = _count_non_finite(buffer)
            del counts["-inf"]  # A model may build its attention mask during training.
            if counts and counts - _count_non_finite(initial):
                found.append(names[initial])
    return found


def _is_norm_statistic(model: nn.Module, name: str) -> bool:
    owner, _, attribute = name.rpartition(".")
    return attribute in ("running_mean", "running_var") and hasattr(model.get_submodule(owner), "track_running_stats")


def _have_weights_grown(plan: Plan, replicas: list[Replica]) -> bool:
    initial = plan.traits.initial_magnitudes
    return any(
        get_magnitude(layer.flat) > SUSPICIOUS_WEIGHT_GROWTH * max(1, *(initial.get(name, 0) for name in layer.names))
        for replica in replicas
        for layer in replica.layers
    )


def get_magnitude(tensor: Tensor) -> float:
    """Return the largest absolute value in a tensor, or 0 if it is empty."""
    values = tensor.detach().abs() if tensor.is_complex() else tensor.detach()  # abs() needs extra memory.
    return max(float(values.max()), -float(values.min())) if values.numel() else 0.0


def count_non_finite_state(run: Run) -> Counter[Any]:
    """Count the non-finite values in a run's `Memory` outside the models, by buffer index and value."""
    in_models = {address(tensor) for own in _get_own_replicas(run) for tensor in (*own.flats, *own.buffers())}
    counts: Counter[Any] = Counter()
    for index, buffer in enumerate(run.memory.buffers):
        if not isinstance(buffer, Tensor):
            counts.update((index, str(value)) for value in buffer if not math.isfinite(value))
        elif address(buffer) not in in_models:
            counts.update({(index, value): count for value, count in _count_non_finite(buffer).items()})
    return counts


def _count_non_finite(tensor: Tensor) -> Counter[str]:
    if tensor.is_complex():
        tensor = torch.view_as_real(tensor.resolve_conj())
    # The sum needs no extra memory, so test it first. The 8-bit formats are for storage and have no sum.
    if not tensor.is_floating_point() or tensor.itemsize == 1 or math.isfinite(tensor.detach().sum()):
        return Counter()
    tests = {"nan": torch.isnan, "inf": torch.isposinf, "-inf": torch.isneginf}
    return +Counter({name: int(test(tensor).sum()) for name, test in tests.items()})


def _get_own_replicas(run: Run) -> list[Replica]:
    """Return the replicas in the run's `Memory`, which excludes those that the leader has gathered from other ranks."""
    allocated = set(map(id, run.memory.buffers))
    return [replica for replica in run.replicas if id(replica.flats[0]) in allocated]


def _try_loss(plan: Plan, model: nn.Module, limit: float, in_both_modes: bool) -> str:
    """Compute the loss on the batch that was tried before training, and say what is wrong with it, if anything."""
    device = device_of(model)
    loss_function = apply_formats(plan.task.loss, device, plan.autocast, plan.channels_last)

    def compute_loss() -> float:
        return float(loss_function(model, load_trial_batch(plan, device)).detach())

    eval_loss = 0.0
    if in_both_modes:
        with suppress(Exception), eval_mode(model), torch.no_grad():  # Not every loss supports evaluation mode.
            eval_loss = compute_loss()
    try:
        with torch.enable_grad():
            loss = compute_loss()
    except Exception as error:
        return f"raises {error!r}"
    if not -math.inf < loss <= limit:
        return f"went from {plan.traits.initial_loss:.3g} to {loss:.3g}"
    return "" if math.isfinite(eval_loss) else f"is {eval_loss} in evaluation mode"
