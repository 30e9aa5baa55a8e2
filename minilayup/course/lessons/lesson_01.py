"""Exercise checks for lesson 01: activation memory, the SGD update and the cost of the backward pass."""

import math
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from ..exercise import Asked, Exercise, Mistake, are_counts, is_number
from .checking import (
    Problem,
    expects,
    flatten,
    format_near,
    in_case,
    is_close,
    is_within,
    project,
    reject_mistakes,
    require_form,
    require_function,
)

# -- 01.1: Peak activation memory --------------------------------------------------------------------------------------

INPUTS = 784
CLASSES = 10
FLOAT_BYTES = 4
LAYERS = "Linear(784, {0:g}), ReLU, Linear({0:g}, {0:g}), ReLU, Linear({0:g}, 10)"
MEMORY_PARAMETERS = {
    "width": Asked(LAYERS, 100, (80, 120, 150, 200), is_integer=True),
    "batch": Asked("a batch of {:g} images", 128, (32, 64, 256), is_integer=True),
}


def _count_activation_bytes(width: float, hidden: int, batch: float) -> float:
    """Return the peak that `live_activations` measures for an MLP: the ReLU outputs, and what the loss saves."""
    return FLOAT_BYTES * (batch * (hidden * width + CLASSES) + 1)


@expects("the activation memory in bytes at the start of the backward pass, within 1%")
def _check_peak_memory(answer: Any, width: float, batch: float) -> str:
    """Check exercise 01.1, in which the student predicts the peak activation memory of an MLP.

    The answer is a number of bytes. It passes within 1% of the peak for two hidden layers of ``width`` units
    at batch size ``batch``.
    """
    require_form(
        answer,
        is_number(answer) and 0 <= answer < math.inf,
        "Enter one number, such as 12_000.",
        kind="a number of bytes",
    )

    correct = _count_activation_bytes(width, 2, batch)
    weights = FLOAT_BYTES * ((INPUTS + 1) * width + (width + 1) * (width + CLASSES))
    relus = batch * FLOAT_BYTES * 2 * width
    loss = batch * FLOAT_BYTES * CLASSES
    images = batch * FLOAT_BYTES * INPUTS
    yours = f"{answer:,.0f} bytes"
    if is_within(answer, correct, 0.01):
        return yours

    shared_hint = "A ReLU's output and the next layer's input are the same piece of memory."
    loss_hint = "For the size of the tensor that the loss saves, see the last line of the table."
    input_hint = "Tensors that exist before the forward pass do not count as activations."
    mistakes = [
        Mistake(2 * relus + loss + images, "the batch too, and every ReLU output twice", f"{shared_hint} {input_hint}"),
        Mistake(2 * relus + loss, "every ReLU output twice", shared_hint),
        Mistake(2 * relus, "every ReLU output twice, without the loss", f"{shared_hint} {loss_hint}"),
        Mistake(
            2 * (relus + loss),
            "everything twice, or 8 bytes per element",
            f"{shared_hint} A linear layer does not save its output, and a float32 takes 4 bytes.",
        ),
        Mistake(relus, "only the hidden layers", loss_hint),
        Mistake(relus + loss + images, "the batch too", input_hint),
        Mistake(relus + images, "the batch too, without the loss", f"{input_hint} {loss_hint}"),
        Mistake(relus + loss + weights, "the weights too", input_hint),
        Mistake(weights, "only the weights", input_hint),
        Mistake(correct / FLOAT_BYTES, "elements instead of bytes", "A float32 takes 4 bytes."),
        Mistake(correct / batch, "one image", "The forward pass saves activations for the whole batch."),
        Mistake(correct / 1e3, "kilobytes", "Give the answer in bytes."),
        Mistake(correct / 1e6, "megabytes", "Give the answer in bytes."),
    ]
    nearest = min(mistakes, key=lambda mistake: abs(answer - mistake.answer))
    if is_within(answer, nearest.answer, 0.01):
        raise Problem(f"{yours}, about as much as if you count {nearest.description}", nearest.hint)

    factor = max(answer, correct) / max(1, min(answer, correct))
    direction = "too high" if answer > correct else "too low"
    hint = "List the saved tensors, and count each one once: batch size × features × 4 bytes."
    raise Problem(f"{yours}, {direction} by a factor of {format_near(factor, 1.01, 2)}", hint)


# -- 01.2: Repairing SGD -----------------------------------------------------------------------------------------------

Train = Callable[..., Any]
LR = 0.13  # An unusual value exposes an answer that ignores its lr argument.
COEFFICIENTS = torch.linspace(0.5, 0.1, 7)  # Of the quadratic loss.


def _create_model() -> nn.Module:
    """Return a module with three parameters, of which two have the same shape."""
    values = [[1.0, -2.0, 0.5], [0.7], [-0.4, 0.9, 1.6]]
    return nn.ParameterList(torch.tensor(value, dtype=torch.float64) for value in values)


def _compute_loss(model: nn.Module, batch: Tensor) -> Tensor:
    """Return a quadratic loss centered on the batch, so that each batch gives another gradient direction."""
    return (COEFFICIENTS * (flatten(model.parameters()) - batch) ** 2).sum()


def _batches(steps: int) -> list[Tensor]:
    generator = torch.Generator().manual_seed(1)
    return [torch.randn(7, dtype=torch.float64, generator=generator) for _ in range(steps)]


def _trajectory(train: Train, case: _SGDCase) -> list[Tensor]:
    """Return the initial weights, and those after each step of a training loop.

    Each step count has a separate run, so that it does not matter how often the loop evaluates the loss.
    """
    models = [_create_model() for _ in range(case.steps + 1)]
    for steps, model in enumerate(models[1:], start=1):
        train(model, _compute_loss, _batches(steps), LR, case.momentum, case.weight_decay)
    return [flatten(model.parameters()).detach() for model in models]


def _simulate(
    steps: int,
    momentum: float,
    weight_decay: float,
    lr: float = LR,
    dampening: float = 0.0,
    nesterov: bool = False,
    decoupled_decay: float = 0.0,
    accumulates: bool = False,
    is_delayed: bool = False,
) -> list[Tensor]:
    """Return the trajectory of `torch.optim.SGD`, whose arguments this shares, or that of a known mistake.

    Args:
        decoupled_decay: Weight decay that is applied directly to the weights, bypassing the velocity.
        accumulates: Whether the gradients are never cleared.
        is_delayed: Whether each update is applied one step late.
    """
    theta = flatten(_create_model().parameters()).detach()
    gradient = velocity = torch.zeros_like(theta)
    trajectory = [theta]
    for batch in _batches(steps):
        gradient = 2 * COEFFICIENTS * (theta - batch) + (gradient if accumulates else 0)
        g = gradient + weight_decay * theta
        previous = velocity
        velocity = momentum * velocity + (1 - dampening) * g
        update = g + momentum * velocity if nesterov else velocity
        theta = (1 - lr * decoupled_decay) * theta - lr * (previous if is_delayed else update)
        trajectory.append(theta)
    return trajectory


class _SGDCase(NamedTuple):
    """A test case of exercise 01.2: SGD settings, and the mistakes that they expose as arguments of `_simulate`."""

    name: str
    steps: int
    momentum: float
    weight_decay: float
    mistakes: list[Mistake]


CASES = [
    _SGDCase(
        name="without momentum and weight decay",
        steps=3,
        momentum=0.0,
        weight_decay=0.0,
        mistakes=[
            Mistake(
                {"accumulates": True},
                "the gradients of earlier steps accumulate in .grad",
                "backward() adds to .grad instead of overwriting it. Where should it be cleared?",
            ),
            Mistake(
                {"is_delayed": True},
                "each update is applied one step late",
                "Should the weights be updated before or after the new gradient is added to the velocity?",
            ),
            Mistake(
                {"lr": -LR},
                "the update goes uphill",
                "Follow the sign from the gradient to the update, which must point against the gradient.",
            ),
        ],
    ),
    _SGDCase(
        name="with weight decay only",
        steps=3,
        momentum=0.0,
        weight_decay=0.5,
        mistakes=[
            Mistake(
                {"weight_decay": -0.5},
                "weight decay pushes the weights away from zero",
                "Weight decay adds the penalty λθ²/2 to the loss. What does that add to the gradient?",
            ),
            Mistake(
                {"weight_decay": 0.0},
                "no weight decay is applied",
                "Follow the weight_decay argument through g and the velocity to the update.",
            ),
        ],
    ),
    _SGDCase(
        name="with momentum only",
        steps=4,
        momentum=0.9,
        weight_decay=0.0,
        mistakes=[
            Mistake(
                {"momentum": 0.0},
                "no momentum is applied",
                "The previous velocity has no effect on the update. Follow v from one step into the next. Note that "
                "`v = …` rebinds a name, whereas an operation in place changes the stored tensor.",
            ),
            Mistake(
                {"dampening": 0.9},
                "the new gradient is damped by a factor of 1 − momentum",
                "Only the previous velocity is scaled. The new gradient is added with coefficient 1.",
            ),
            Mistake(
                {"nesterov": True},
                "the update uses Nesterov momentum",
                "With standard momentum, the update is the learning rate times the velocity.",
            ),
        ],
    ),
    _SGDCase(
        name="with momentum and weight decay",
        steps=4,
        momentum=0.9,
        weight_decay=0.5,
        mistakes=[
            Mistake(
                {"weight_decay": 0.0, "decoupled_decay": 0.5},
                "weight decay bypasses the velocity, as in AdamW",
                "torch.optim.SGD adds weight decay to the gradient before it updates the velocity.",
            ),
        ],
    ),
]


@expects("the weights of torch.optim.SGD after every step, with and without momentum and weight decay")
def _check_sgd(answer: Any) -> str:
    """Check exercise 01.2, in which the student repairs an SGD training loop.

    The answer is the repaired function. It passes if its weights match those of `torch.optim.SGD` after every step,
    with and without momentum and weight decay.
    """
    require_function(answer, "Submit the function sgd, without ().")

    for case in CASES:
        _diagnose_trajectory(_trajectory(answer, case), case)
    return "the same weights after every step"


def _diagnose_trajectory(actual: list[Tensor], case: _SGDCase) -> None:
    """Raise `Problem` for the first step at which a trajectory differs from that of SGD."""
    simulate = partial(_simulate, case.steps, momentum=case.momentum, weight_decay=case.weight_decay)
    reference = simulate()
    matches = list(map(is_close, actual, reference))
    if all(matches):
        return

    step = matches.index(False)
    with in_case(f"{case.name}, the first error is in step {step}"):
        reject_mistakes(case.mistakes, lambda changes: all(map(is_close, actual, simulate(**changes))))

        update = actual[step] - actual[step - 1]
        if not update.any():
            raise Problem(
                "the weights do not change",
                "Either this step is zero, for example because the velocity is still zero when it is applied, or it "
                "does not reach the parameter. `p = …` rebinds a name instead of changing the tensor in place.",
            )
        ratio = project(update, reference[step] - reference[step - 1])
        raise Problem(
            f"along the correct direction, the update is {format_near(ratio, 1, 2)} times the correct one",
            "Work through one step on paper: gradient, weight decay, velocity, update.",
        )


# -- 01.3: The ratio of backward to forward FLOPs ----------------------------------------------------------------------

MIN_BETA = 1.85
MAX_BYTES = 1_250_000


@expects(
    f"an MLP with a backward-to-forward FLOP ratio of at least {MIN_BETA} and "
    f"at most {MAX_BYTES:,} bytes of activations at batch size 64"
)
def _check_mlp_design(answer: Any) -> str:
    """Check exercise 01.3, in which the student designs an MLP with an expensive backward pass.

    The answer is (layer width, number of hidden layers). It passes if the ratio of backward to forward FLOPs is at
    least `MIN_BETA` and the activations take at most `MAX_BYTES` at batch size 64.
    """
    require_form(answer, are_counts(answer, 2), "Enter two positive integers (width, hidden).")

    # These equal the results of count_flops and live_activations, which take too long for thousands of layers.
    width, hidden = answer
    beta = 2 - INPUTS / (INPUTS + (hidden - 1) * width + CLASSES)
    peak = _count_activation_bytes(width, hidden, batch=64)
    yours = f"a FLOP ratio of {format_near(beta, MIN_BETA, 3)} and {peak:,} bytes of activations"
    if peak > MAX_BYTES:
        hint = "The activations need too much memory. They grow with width × hidden, and the weights do not count."
        raise Problem(yours, hint)
    if beta < MIN_BETA:
        hint = (
            "The first layer has too large a share of the FLOPs, and it computes no input gradient. "
            "Its share falls as (hidden − 1) × width grows."
        )
        raise Problem(yours, hint)
    return yours


EXERCISES = [
    Exercise(
        "01.1",
        "Compute the peak activation memory",
        "predict",
        10,
        _check_peak_memory,
        asked=MEMORY_PARAMETERS,
        is_plain=True,
    ),
    Exercise("01.2", "Fix three bugs in an optimizer", "repair", 25, _check_sgd),
    Exercise(
        "01.3", "Design an MLP with a FLOP ratio near 2", "design", 15, _check_mlp_design, graded=False, is_plain=True
    ),
]
