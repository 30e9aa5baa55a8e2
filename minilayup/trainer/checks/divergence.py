"""Checks of a run's state, so that a diverged run is reported and never replaces a good checkpoint.

A state is doubtful if the loss of a trial batch has exploded, is not finite or raises an exception, if the weights have
exploded, or if running statistics are not finite. Large weights count as useful, and not as exploded, if dividing them
by ten would undo most of the improvement in the loss. The limit is higher for biases, and for models with a large
initial loss.

The trial batch runs only if a buffer is not finite, or if the training loss or the weights have grown by orders of
magnitude. Non-finite values from before training are allowed. So are ``-inf`` in a buffer, as in an attention mask, and
NaN in a buffer other than running statistics if it does not affect the loss.
"""

import math
from collections import Counter
from contextlib import suppress
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from ...errors import ArgumentError
from ...host.process_state import preserve_global_state
from ...methods import CO2, LAPSGD, DiLoCo, LocalSGD, Method, SlowMo, StreamingDiLoCo
from ...runtime.run import Run
from ...weights.copying import address, copy_model
from ...weights.replica import Replica, find_statistics, non_trainable_tensors
from ..checkpoint.group import Group
from ..config.plan import Plan
from ..results.evaluate import Evaluator, find_non_finite_layer
from ..results.score import eval_mode
from .custom_state import is_builtin
from .preflight import compute_trial_loss, count_non_finite

# The factors apply to the initial magnitude, or to 1 if that is smaller, because losses and weights may start at zero.
DOUBTFUL_LOSS_GROWTH = 1e4
SUSPICIOUS_WEIGHT_GROWTH = 100.0
DOUBTFUL_WEIGHT_GROWTH = 1e3
DOUBTFUL_BIAS_GROWTH = 1e5  # For vectors and scalars, which may hold a harmless offset.


class Health(NamedTuple):
    """The findings about a run's state. Both are empty for a healthy run.

    Attributes:
        defect: Why the state must not be written at all.
        doubt: Why it must not replace an existing checkpoint.
    """

    defect: str = ""
    doubt: str = ""


def merges_weights(method: Method) -> bool:
    """Return whether a method may change a replica's weights other than through one optimizer state."""
    if not is_builtin(method) or isinstance(method, (CO2, DiLoCo, LAPSGD, SlowMo, StreamingDiLoCo)):
        return True
    return method.replicas > 1 and not method.identical


def check_masks(method: Method, initial_magnitudes: dict[str, float]) -> None:
    """Reject non-finite trainable weights, such as a mask of -inf, if a built-in method would subtract them."""
    is_safe = not merges_weights(method) or isinstance(method, LocalSGD)  # It only adds the replicas.
    if not is_builtin(method) or (is_safe and not method.exchange_rule().sends_steps):
        return
    for name, magnitude in initial_magnitudes.items():
        if not math.isfinite(magnitude):
            raise ArgumentError(
                f"Parameter '{name}' has values that are not finite, such as a mask of -inf. {method} subtracts "
                "weights from each other, which would make them NaN. Keep the mask in a buffer and add it in "
                "forward(), or use SyncSGD, DDP or LocalSGD."
            )


def describe_diverged_weights(run: Run) -> str:
    """Return a phrase that names the first layer with non-finite weights, or an empty string."""
    layers = [layer for replica in _get_own_replicas(run) for layer in replica.layers]
    name = find_non_finite_layer(run, layers)
    return name and f"the weights of layer '{name}' are not finite"


def check_health(plan: Plan, evaluator: Evaluator, initial_counts: Counter[Any], group: Group) -> Health:
    """Check the state of a run with finite weights. All ranks call this together and get the same result.

    The loss and the dataset may have their own state, such as a generator, so they are called only on suspicion.

    Args:
        plan: The training configuration.
        evaluator: The evaluator of the paused or finished run.
        initial_counts: The result of `count_non_finite_state` before training. Those values are intentional.
        group: The ranks of the run.
    """
    run = evaluator.run
    replicas = _get_own_replicas(run)
    buffers = [name for replica in replicas for name in _find_non_finite_buffers(run, replica)]
    initial_losses = [plan.traits.initial_loss, evaluator.points[0].score]  # An accuracy is at most 1.
    scale = max([1.0, *(abs(loss) for loss in initial_losses if math.isfinite(loss))])
    losses = [evaluator.points[-1].loss, evaluator.get_recent_loss(*evaluator.loss_totals())]
    growths = [_find_grown_weights(plan, replica) for replica in replicas]
    has_grown = any(loss > DOUBTFUL_LOSS_GROWTH * scale for loss in losses) or any(growths)
    has_masks = math.inf in plan.traits.initial_magnitudes.values()  # Any copy of the weights has them too.
    has_defect = any(value == "nan" or not has_masks for _, value in count_non_finite_state(run) - initial_counts)

    # The loss may contain a collective, so all ranks must call it equally often.
    has_defect, has_grown, has_buffers = map(any, zip(*group.all_gather([has_defect, has_grown, bool(buffers)])))
    if has_defect:
        return Health(defect="the state of the optimizer or the method is not finite")
    if not has_grown and not has_buffers:
        return Health()

    # An infinite variance ruins a normalization layer, although its output stays finite.
    statistics = find_statistics(run.model)
    names = {name for name, buffer in run.model.named_buffers() if buffer in statistics}
    ruined = [f"the buffer '{name}' is not finite" for name in buffers if name in names]
    distinct_replicas = replicas[:1] if run.identical and not has_buffers else replicas

    def try_replicas(*, loss_scale: float, shrink: bool) -> str:
        """Describe the first problem on any rank, or return an empty string."""
        problems = list(ruined)
        for replica, growth in zip(distinct_replicas, growths):
            problem = _try_model(
                plan,
                evaluator.copy_replica(replica),
                scale=loss_scale,
                growth=growth,
                in_both_modes=has_buffers,
                shrink=shrink,
            )
            if problem:
                problems.append(f"on worker {replica.worker} of {plan.method.name}, {problem}")
        return group.share(f"Training may have diverged: {problems[0]}" if problems else "")

    # One call of the loss per replica shows that most runs are healthy. A run that fails it gets a second, more lenient
    # trial, which needs further calls.
    if not try_replicas(loss_scale=scale, shrink=False):
        return Health()
    return Health(doubt=try_replicas(loss_scale=_include_last_batch(plan, run, scale), shrink=True))


def _include_last_batch(plan: Plan, run: Run, scale: float) -> float:
    """Raise the scale of the loss to that of the last batch, whose targets can be far larger in sorted data."""
    with suppress(Exception):  # Zero weights stand in for the initial ones, but not every loss accepts them.
        last_loss = _compute_loss(plan, copy_model(run.model, torch.zeros_like), start=-plan.batch_size)
        if scale < last_loss < math.inf:
            return last_loss
    return scale


def _find_non_finite_buffers(run: Run, replica: Replica) -> list[str]:
    """Return the names of the buffers that have gained non-finite values in training."""
    names = {tensor: name for name, tensor in (*run.model.named_buffers(), *run.model.named_parameters())}
    found = []
    for buffer, initial in zip(replica.buffers(), non_trainable_tensors(run.model), strict=True):
        if address(buffer) != address(initial):
            counts = count_non_finite(buffer)
            del counts["-inf"]  # A model may build its attention mask during training.
            if counts and counts - count_non_finite(initial):
                found.append(names[initial])
    return found


def _find_grown_weights(plan: Plan, replica: Replica) -> dict[str, float]:
    """Return the growth factor of each parameter that has grown suspiciously, by name."""
    growth = {
        name: get_magnitude(tensor) / max(1, plan.traits.initial_magnitudes.get(name, 0))
        for layer in replica.layers
        for name, tensor in zip(layer.names, layer.tensors, strict=True)
    }
    return {name: factor for name, factor in growth.items() if factor > SUSPICIOUS_WEIGHT_GROWTH}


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
            counts.update({(index, value): count for value, count in count_non_finite(buffer).items()})
    return counts


def _get_own_replicas(run: Run) -> list[Replica]:
    """Return the replicas in the run's `Memory`, which excludes those that the leader has gathered from other ranks."""
    allocated = set(map(id, run.memory.buffers))
    return [replica for replica in run.replicas if id(replica.flats[0]) in allocated]


def _compute_loss(plan: Plan, model: nn.Module, start: int = 0, with_grad: bool = True) -> float:
    """Return the loss on a trial batch, by default the one that was tried before training."""
    with preserve_global_state(plan.devices), torch.set_grad_enabled(with_grad):
        return float(compute_trial_loss(plan, model, start).detach())


def _try_model(
    plan: Plan, model: nn.Module, *, scale: float, growth: dict[str, float], in_both_modes: bool, shrink: bool
) -> str:
    """Run a model on the trial batch, and say what is wrong with it, if anything.

    A weight has exploded if it has grown by more than `DOUBTFUL_WEIGHT_GROWTH` times the square root of ``scale``, and
    a bias by `DOUBTFUL_BIAS_GROWTH` times that root. With ``shrink``, such growth is accepted if dividing the grown
    parameters by 10 undoes more than half of the improvement in the loss.

    Args:
        plan: The training configuration.
        model: A copy of a replica, whose weights this may change.
        scale: The size of the loss before training, at least 1.
        growth: The replica's `_find_grown_weights`.
        in_both_modes: Whether to try evaluation mode too.
        shrink: Whether to test if the model needs its large weights.
    """
    initial_loss = plan.traits.initial_loss
    eval_loss = 0.0
    if in_both_modes:
        with suppress(Exception), eval_mode(model):  # Not every loss supports evaluation mode.
            eval_loss = _compute_loss(plan, model, with_grad=False)
    try:
        loss = shrunk_loss = _compute_loss(plan, model)
        if shrink:
            for name in growth:
                model.get_parameter(name).data.div_(10)
            shrunk_loss = _compute_loss(plan, model)
    except Exception as error:
        return f"the loss raises {error!r}"
    if not -math.inf < loss <= DOUBTFUL_LOSS_GROWTH * scale:
        return f"the loss went from {initial_loss:.3g} to {loss:.3g}"
    if not math.isfinite(eval_loss):
        return f"the loss is {eval_loss} in evaluation mode"

    # Normalization hides exploded weights from the loss, and also their shrinking. A model that needs large weights
    # loses most of its progress without them.
    has_improved = loss < initial_loss
    needs_large_weights = shrunk_loss > (initial_loss + loss) / 2
    if has_improved and needs_large_weights:
        return ""
    for name, factor in growth.items():
        limit = DOUBTFUL_WEIGHT_GROWTH if model.get_parameter(name).dim() > 1 else DOUBTFUL_BIAS_GROWTH
        if factor > limit * math.sqrt(scale):  # For a squared error, the root is the size of the targets.
            return f"the parameter '{name}' has grown by a factor of at least {factor:.2g}"
    return ""
