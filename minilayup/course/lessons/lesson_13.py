"""Exercise checks for lesson 13: stationary variance, the gradient-bias bound and replica drift."""

import math
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from ... import theory
from ..exercise import Asked, Exercise, Mistake, is_number, to_builtin
from .checking import Problem, expects, flatten, in_case, is_within, reject_mistakes, require_form, require_function

TOLERANCE = 0.02  # Relative, for every numeric answer.
_is_close = partial(is_within, fraction=TOLERANCE)


def _require_positive(answer: Any) -> None:
    require_form(answer, is_number(answer) and 0 < answer < math.inf, "Give one positive, finite number.")


# -- 13.1 --------------------------------------------------------------------------------------------------------------
SAMPLE_NOISE = 12.0  # Standard deviation of one sample's gradient.
BATCH_SIZE = 16
VARIANCE_PARAMETERS = {  # Every combination is stable, even with one more worker.
    "workers": Asked("{:g} workers", 6, (5, 7), is_integer=True),
    "curvature": Asked("h = {:g}", 5, (5.5, 6)),
    "lr": Asked("η = {:g}", 0.03, (0.022, 0.025)),
}


@expects(f"the stationary variance of θ, within {TOLERANCE:.0%}")
def _check_variance(answer: Any, workers: float, curvature: float, lr: float) -> str:
    """Check exercise 13.1, in which the student predicts the stationary variance of asynchronous SGD."""
    tau = int(workers) - 1
    noise = SAMPLE_NOISE / math.sqrt(BATCH_SIZE)
    correct = theory.delayed_variance(lr, curvature, noise, tau)
    if answer == correct == math.inf:  # An instructor's parameters may exceed the stability limit.
        return "infinity, because this learning rate is unstable"
    _require_positive(answer)
    without_staleness = theory.delayed_variance(lr, curvature, noise, 0)
    if _is_close(answer, correct):
        return f"{answer:g}, which is {correct / without_staleness:.1f} times the variance without staleness"

    ignores_delay = "A stale gradient is correlated with the weight. Use the exact formula, which contains τ."
    mistakes = [
        Mistake(theory.sde_variance(lr, curvature, noise), "the SDE's variance without staleness", ignores_delay),
        Mistake(without_staleness, "the variance without staleness", ignores_delay),
        Mistake(
            theory.sde_variance(lr, curvature, noise, stale_noise=lr * noise * math.sqrt(tau)),
            "the variance if staleness were independent noise",
            ignores_delay,
        ),
        Mistake(
            theory.delayed_variance(lr, curvature, noise, tau + 1),
            f"the variance at τ = {tau + 1}",
            "Only the other workers update the weight while one worker computes its gradient.",
        ),
        Mistake(
            correct * BATCH_SIZE,
            "the variance for batches of one sample",
            "σ is the standard deviation of a mini-batch gradient, which is a mean of independent samples.",
        ),
        Mistake(
            correct / BATCH_SIZE,
            f"the variance for batches of {BATCH_SIZE**2} samples",
            "Averaging divides the variance by the batch size, and the standard deviation by its square root.",
        ),
        Mistake(
            theory.delayed_variance(lr, 1, noise, tau),
            "the variance for a curvature of 1",
            "In the formula, a is the learning rate times the curvature.",
        ),
        Mistake(math.sqrt(correct), "the standard deviation of θ", "The variance is its square."),
        Mistake(curvature * correct / 2, "the noise floor of the loss", "Give the variance of θ, not the mean loss."),
    ]
    value, description, hint = min(mistakes, key=lambda mistake: abs(answer - mistake.answer))
    if _is_close(answer, value):
        raise Problem(f"{answer:g}, which is {description}", hint)
    raise Problem(
        f"{answer:g}, which is too {'large' if answer > correct else 'small'}",
        "Compare your τ, σ and a with the exercise, and then your φ and ψ with the exact formula. Both are in radians.",
    )


# -- 13.2 --------------------------------------------------------------------------------------------------------------
AUTOGRAD_HINTS = {  # Part of PyTorch's error message: hint.
    "does not require grad": (
        "This call differentiates a tensor that has no autograd graph. The gradient of the loss has one only if the "
        "earlier call, which computes it, has create_graph=True. The Hessian-vector products need no graph."
    ),
    "a second time": "Every iteration differentiates the same graph, but a call without retain_graph=True freed it.",
    "only for scalar outputs": "Differentiate the scalar gradient · vector, or pass the vector as grad_outputs.",
    "modified by an inplace operation": (
        "A tensor that autograd needs was changed in place: a parameter, a gradient or a vector that is not detached."
    ),
}
MAX_NEW_EDGES = 5000  # Per backward pass. A Hessian-vector product adds fewer than 200 to the autograd graph.


def _limit_graph_growth(gradient: Tensor | None) -> None:
    """Raise `Problem` if the backward pass that computed a parameter's gradient has built a huge autograd graph.

    If each product is differentiated through all earlier ones, the network's graph almost quadruples per iteration and
    soon fills the memory. Only new nodes count, because a correct answer may keep a chain that it never differentiates.
    """
    nodes = [getattr(gradient, "grad_fn", None)]
    for node in nodes:
        if node and "counted" not in node.metadata:
            node.metadata["counted"] = True
            nodes += [parent for parent, _ in node.next_functions]
    if len(nodes) > MAX_NEW_EDGES:
        raise Problem(
            "its autograd graph grows with every iteration, so the check stopped it before the memory ran out",
            "The vector must be a constant, but it is still connected to the earlier products, so autograd "
            "differentiates them too. Compute the products without create_graph=True, or detach the whole vector after "
            "normalizing it.",
        )


class _Problem(NamedTuple):
    """A small loss whose Hessian the check can compute in full.

    Attributes:
        name: A description for the verdict.
        loss: Function from the weight tensors to the scalar loss.
        weights: The point at which to measure.
        lr: Learning rate.
        tau: Maximum staleness.
    """

    name: str
    loss: Callable[..., Tensor]
    weights: tuple[Tensor, ...]
    lr: float
    tau: int


def _create_problems() -> list[_Problem]:
    """Create problems whose second-largest eigenvalue is at most 0.6 times the largest, in absolute value."""
    randn = partial(torch.randn, generator=torch.Generator().manual_seed(0))
    basis = torch.linalg.qr(randn(15, 15)).Q
    x = randn(32, 3) + 1.5
    y = randn(32)

    def quadratic(dominant: float, *weights: Tensor) -> Tensor:
        eigenvalues = torch.cat([torch.tensor([dominant]), torch.linspace(0.05, 0.6, 14) * abs(dominant)])
        loss: Tensor = (eigenvalues * (basis @ flatten(weights)).square()).sum() / 2
        return loss

    def network(hidden: Tensor, bias: Tensor, output: Tensor) -> Tensor:
        return (torch.tanh(x @ hidden + bias) @ output - y).square().mean()

    return [
        _Problem("a convex quadratic", partial(quadratic, 40.0), (randn(3, 3), randn(3), randn(3)), lr=0.02, tau=3),
        _Problem("a saddle", partial(quadratic, -7.0), (randn(4, 3), randn(3)), lr=0.01, tau=5),
        _Problem("a small network", network, (0.2 * randn(3, 4), 0.2 * randn(4), randn(4)), lr=0.05, tau=4),
    ]


def _compute_hessian(problem: _Problem) -> tuple[Tensor, list[Tensor]]:
    """Return the full Hessian, and its diagonal block for each weight tensor."""
    parts = torch.autograd.functional.hessian(problem.loss, problem.weights)  # One for each pair of weight tensors.
    rows = [[part.reshape(weight.numel(), -1) for part in row] for weight, row in zip(problem.weights, parts)]
    return torch.cat([torch.hstack(row) for row in rows]), [row[k] for k, row in enumerate(rows)]


def _spectral_norm(matrix: Tensor) -> float:
    return float(torch.linalg.eigvalsh(matrix).abs().max())


@expects(f"κ = αητ within {TOLERANCE:.0%}, where α is the largest absolute eigenvalue of the Hessian", AUTOGRAD_HINTS)
def _check_kappa(answer: Any) -> str:
    """Check exercise 13.2, in which the student measures κ by power iteration.

    The answer is a function ``(loss, parameters, lr, tau)`` that returns κ and leaves the parameters unchanged.
    """
    require_function(answer)

    with torch.random.fork_rng(devices=[]), torch.enable_grad():
        torch.default_generator.manual_seed(0)  # The student's start vector is random.
        for problem in _create_problems():
            parameters = [nn.Parameter(weight.clone()) for weight in problem.weights]
            for parameter in parameters:
                parameter.register_hook(_limit_graph_growth)
            kappa = answer(problem.loss(*parameters), list(parameters), problem.lr, problem.tau)
            with in_case(f"on {problem.name}"):
                if not all(map(torch.equal, parameters, problem.weights)):
                    raise Problem("it modifies the parameters", "A measurement must not change the model.")
                _diagnose_kappa(to_builtin(kappa), problem)
    return "correct on a convex quadratic, a saddle and a small network"


def _diagnose_kappa(kappa: Any, problem: _Problem) -> None:
    """Raise `Problem` unless κ is correct."""
    if not is_number(kappa):
        raise Problem(f"it returns {kappa!r}", "Return κ as one number.")
    if not math.isfinite(kappa) or kappa == 0:
        hint = "Print the vector's norm in every iteration, to see whether it overflows or becomes zero."
        raise Problem(f"it returns {kappa}", hint)

    hessian, blocks = _compute_hessian(problem)
    alpha = _spectral_norm(hessian)
    scale = problem.lr * problem.tau
    correct = alpha * scale
    if _is_close(kappa, correct):
        return

    gradient = flatten(torch.autograd.functional.jacobian(problem.loss, problem.weights))
    uses_magnitude = "Negative curvature changes the gradient too. α is the largest absolute eigenvalue."
    mistakes = [
        Mistake(alpha, "α itself", "Multiply α by the learning rate and the staleness."),
        Mistake(alpha * problem.lr, "αη", "κ also contains the staleness."),
        Mistake(scale, "ητ, as if α were 1", "A unit vector's norm is always 1. α is the norm before normalizing."),
        Mistake(correct + alpha * problem.lr, "αη(τ + 1)", "The weights move by τ updates, not τ + 1."),
        Mistake(alpha**2 * scale, "α²ητ", "Take the square root of the sum of squares to get a norm."),
        Mistake(-correct, "negative", uses_magnitude),
        Mistake(float(torch.linalg.eigvalsh(hessian)[-1]) * scale, "based on positive curvature only", uses_magnitude),
        Mistake(
            float(gradient.norm()) * scale,
            "based on the gradient's norm",
            "α says how fast the gradient changes. Differentiate a second time.",
        ),
        Mistake(
            max(map(_spectral_norm, blocks)) * scale,
            "based on one parameter tensor at a time",
            "The Hessian couples the layers. Iterate on one vector that covers all parameters.",
        ),
    ]
    # An iteration that stops too early can come within 2% by chance.
    reject_mistakes(mistakes, lambda wrong: is_within(kappa, wrong, 0.001), f"it returns {kappa:.4g}, which is ")
    raise Problem(
        f"it returns {kappa:g} instead of {correct:g}",
        f"Print your estimate of α in every iteration, and compare it with the true {alpha:.4g}. The estimate is the "
        "Euclidean norm of the Hessian times a unit vector, and each norm covers all tensors together.",
    )


# -- 13.3 --------------------------------------------------------------------------------------------------------------
FLOOR = 0.03
FLOOR_CURVATURE = 0.5
FLOOR_TAU = 20


def _compute_floor(lr: float) -> float:
    return FLOOR_CURVATURE * theory.delayed_variance(lr, FLOOR_CURVATURE, noise=1, tau=FLOOR_TAU) / 2


@expects(f"the learning rate whose noise floor is {FLOOR:g}, within {TOLERANCE:.0%} of that floor")
def _check_floor(answer: Any) -> str:
    """Check exercise 13.3, in which the student finds the largest learning rate for a given noise floor."""
    _require_positive(answer)

    floor = _compute_floor(answer)
    if floor == math.inf:
        hint = "The variance is finite only while η·h is below the stability limit, so the answer is smaller."
        raise Problem(f"η = {answer:g}, which diverges", hint)

    yours = f"η = {answer:g}, whose noise floor is {floor:g}"
    if _is_close(floor, FLOOR):
        return yours

    if 0.11 <= answer <= 0.12:  # The SDE allows 0.113, or 0.12 without its staleness noise.
        hint = (
            "That is about what the SDE allows, which treats staleness as independent noise and so underestimates the "
            "floor. Use the exact variance."
        )
    elif _is_close(2 * floor / FLOOR_CURVATURE, FLOOR):
        hint = "You limited the variance of θ. The mean loss is h/2 times the variance."
    elif floor > FLOOR:
        hint = "The floor is too high. It grows with η, so bisect between 0 and your answer."
    else:
        hint = "This meets the target, but so does a larger learning rate, which gets there sooner."
    raise Problem(yours, hint)


# -- 13.4 --------------------------------------------------------------------------------------------------------------
DRIFT_WORKERS = 8
LOCAL_STEPS = 16


@expects(f"the probability at which LayUp's drift equals that of local SGD, within {TOLERANCE:.0%}")
def _check_probability(answer: Any) -> str:
    """Check exercise 13.4, in which the student chooses LayUp's exchange probability for a drift budget."""
    require_form(answer, is_number(answer) and 0 < answer <= 1, "Give one probability, above 0 and at most 1.")

    budget = theory.local_sgd_drift(1, 1, DRIFT_WORKERS, LOCAL_STEPS)
    ratio = theory.layup_drift(1, 1, DRIFT_WORKERS, answer) / budget
    equal_bytes = (1 - 1 / DRIFT_WORKERS) / LOCAL_STEPS
    yours = f"p = {answer:g}: {ratio:g} times the drift of local SGD, for {answer / equal_bytes:.2f} times its bytes"
    if _is_close(ratio, 1):
        return yours

    if _is_close(answer, 1 / LOCAL_STEPS):
        hint = "Averaging one pair removes less drift than averaging all replicas. Equate the two drift formulas."
    elif _is_close(answer, equal_bytes):
        hint = "That matches the communication volume, not the drift. Equate the two drift formulas."
    elif ratio > 1:
        hint = "The drift exceeds the budget, so the workers must exchange more often."
    else:
        hint = "This is within the budget, but so is a smaller probability, which sends less."
    raise Problem(yours, hint)


EXERCISES = [
    Exercise(
        "13.1",
        "Predict a stationary variance",
        "predict",
        10,
        _check_variance,
        asked=VARIANCE_PARAMETERS,
        is_plain=True,
    ),
    Exercise("13.2", "Measure κ by power iteration", "write", 30, _check_kappa),
    Exercise(
        "13.3", "The largest learning rate for a noise floor", "design", 15, _check_floor, graded=False, is_plain=True
    ),
    Exercise(
        "13.4",
        "An exchange probability for a drift budget",
        "design",
        10,
        _check_probability,
        graded=False,
        is_plain=True,
    ),
]
