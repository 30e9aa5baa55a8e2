"""Exercise checks for lesson 04: Hogwild! and the stability limit."""

import itertools
from typing import Any

import numpy as np

from ... import theory
from ...errors import ArgumentError
from ...methods import Hogwild
from ...runtime.run import Diverged
from ...trainer.engines.in_process import Virtual
from ...trainer.results.score import is_target_met
from ..exercise import Asked, Exercise, is_number
from ..resources import small_task
from .checking import Problem, expects, format_near, is_count, require_form, require_function, require_keys, simulate
from .student_hogwild import check_hogwild

CLOCK = Virtual(jitter=0.3)  # Workers start in phase. This jitter desynchronizes them within about ten batches.
BATCH = 32
SAMPLES = 12_800
ONE_WORKER = 0.2  # A good learning rate for a single worker.


def scores(lr: float, batch_size: int = BATCH, workers: int = 8) -> list[float]:
    """Return the test accuracy of Hogwild! after 12,800 samples for three seeds, with 0 for a diverged run."""
    accuracies = []
    for seed in range(3):
        try:
            run = simulate(
                small_task(), Hogwild(workers), lr=lr, samples=SAMPLES, batch_size=batch_size, engine=CLOCK, seed=seed
            )
            accuracies.append(run.score)
        except Diverged:
            accuracies.append(0.0)
    return accuracies


# -- 04.1 --------------------------------------------------------------------------------------------------------------
STABILITY_PARAMETERS = {  # Every combination is at least 1% away from a stability limit.
    "curvature": Asked("h = {:g}", 4, (1.5, 2)),
    "lr": Asked("η = {:g}", 0.05, (0.03, 0.07, 0.08)),
}


def _max_stable_workers(scaled_lr: float) -> int:
    """Return the largest number of asynchronous workers with which SGD converges on a quadratic loss.

    ``scaled_lr`` is the learning rate times the curvature. n workers are assumed to cause a staleness of n - 1.
    """
    return next(n for n in itertools.count(1) if scaled_lr >= theory.delay_border(n))


@expects("the largest number of workers with which gradient descent converges")
def _check_worker_count(answer: Any, curvature: float, lr: float) -> str:
    """Check exercise 04.1, in which the student predicts how many asynchronous workers can train stably.

    The answer is a worker count. It passes if it is the largest at which learning rate ``lr`` converges on a quadratic
    loss with the given ``curvature``.
    """
    require_form(answer, is_count(answer), "Give a positive integer.", kind="a number of workers")

    scaled_lr = curvature * lr
    correct = _max_stable_workers(scaled_lr)
    tau = int(min(answer, 1e6)) - 1
    yours = f"n = {answer:g} gives τ = {tau:,} and a stability limit of {theory.delay_border(tau):.4f}"
    if answer == correct:
        limit = theory.delay_border(correct)
        return f"{yours}; with one more worker it is {limit:.4f}, below ηh = {scaled_lr:g}"

    if answer == correct - 1:
        hint = "You may have found the largest stable τ. How many workers does that staleness correspond to?"
    elif answer > 1000:
        hint = "Staleness is not noise that averages out. Find the τ at which the stability limit falls below ηh."
    elif answer == round(2 / scaled_lr):
        hint = "You divided the limit for one worker by n. It does not follow an exact 1/n law, so use the formula."
    elif answer > correct:
        hint = "Compute ηh, then find the largest τ whose stability limit is still above it."
    else:
        hint = "Compare the limit with the product ηh. Is it still above ηh with more workers?"
    outcome = "unstable" if answer > correct else "stable, but more workers are stable too"
    raise Problem(f"{yours}: {outcome}", hint)


# -- 04.2 --------------------------------------------------------------------------------------------------------------
# A stable but slow run stays below this accuracy.
ACCURACY_PARAMETERS = {"goal": Asked("reach {:g}%", 62, maximum=100)}
BATCH_SIZES = (32, 64, 128, 256)


@expects(
    lambda goal: f"at least {goal:g}% test accuracy after {SAMPLES:,} samples on 8 workers, for each of three seeds"
)
def _check_learning_rate(answer: Any, goal: float) -> str:
    """Check exercise 04.2, in which the student tunes Hogwild! for eight workers.

    The answer is a dict with the keys "lr" and "batch_size". It passes if each of three seeds has at least ``goal``
    percent test accuracy after `SAMPLES` samples.
    """
    usage = f'Give {{"lr": …, "batch_size": …}}, with a positive learning rate and a batch size in {BATCH_SIZES}.'
    require_keys(answer, {"lr", "batch_size"}, usage)

    lr = answer["lr"]
    size = answer["batch_size"]
    if size not in BATCH_SIZES or not is_number(lr) or not 0 < lr < 100:
        raise ArgumentError(f"{answer!r} cannot be run. {usage}")

    accuracies = scores(float(lr), int(size))
    summary = ", ".join(format_near(score, goal / 100, kind="%") if score else "diverged" for score in accuracies)
    yours = f"learning rate {lr:g}, batch size {size}: {summary}"
    if is_target_met(min(accuracies), goal / 100, is_accuracy=True):
        return yours

    if size > BATCH:
        hint = (
            f"A larger batch makes the gradient less noisy, not less stale, and leaves only {SAMPLES // size} "
            f"updates. Use batch size {BATCH} and tune the learning rate."
        )
    elif lr > ONE_WORKER:
        hint = (
            "This exceeds one worker's learning rate. Scaling it up with n suits synchronous SGD, which averages the "
            "gradients. Hogwild! applies n stale updates instead, which lowers the stability limit."
        )
    elif lr == ONE_WORKER:
        hint = "This learning rate is stable without staleness. By what factor does τ = 7 lower the stability limit?"
    elif lr > 0.05:
        hint = "This is near or above the stability limit for eight workers. Estimate that limit and leave a margin."
    else:
        hint = "Training is stable but too slow to reach the target. Move closer to the stability limit."
    raise Problem(yours, hint)


# -- 04.3 --------------------------------------------------------------------------------------------------------------
CURVATURE = np.array([1.1, 0.5])
START = np.array([1.5, -0.7])


@expects("the trajectory of gradient descent with staleness tau, as in theory.delayed_descent")
def _check_delayed_descent(answer: Any) -> str:
    """Check exercise 04.3, in which the student implements gradient descent with delayed gradients.

    The answer is a function ``(gradient_fn, start, lr, tau, steps)`` that returns the initial weights and those after
    each step. It passes if they match the reference for delays ``tau`` of 0, 2 and 6 updates.
    """
    require_function(answer)

    # The delays come first, because tau = 0 does not show by how much an index is off.
    for tau, lr, steps in ((6, 0.2, 40), (2, 0.3, 25), (0, 0.45, 7)):
        returned = answer(lambda theta: CURVATURE * theta, START.copy(), lr, tau, steps)
        trajectory = np.array([np.asarray(theta, dtype=float) for theta in returned])
        _diagnose_trajectory(trajectory, tau, lr, steps)
    return "the trajectories match for tau = 0, 2 and 6"


def _diagnose_trajectory(trajectory: Any, tau: int, lr: float, steps: int) -> None:
    """Raise `Problem` for an incorrect trajectory of delayed gradient descent."""

    def compare(delay: int) -> Any:
        """Return for each entry whether it is correct for this delay, up to float32 rounding."""
        reference = START * np.transpose([theory.delayed_descent(lr * c, delay, steps) for c in CURVATURE])
        return np.isclose(trajectory, reference, atol=1e-4).all(axis=1)

    shape = (steps + 1, len(START))
    if trajectory.shape != shape:
        raise Problem(
            f"an array of shape {trajectory.shape} instead of {shape} for {steps} steps at tau = {tau}",
            "The result must have one entry for the initial weights and one for each step.",
        )
    if compare(tau).all():
        return

    if (trajectory == trajectory[0]).all():
        raise Problem(
            f"at tau = {tau} all entries are equal",
            "Each step should give new weights. An operation such as -= changes all entries that share the same array.",
        )
    for delay in range(tau + 2):
        if compare(delay).all():
            raise Problem(
                f"at tau = {tau} it is the trajectory of tau = {delay}",
                f"The gradient receives weights that are {delay} updates old. Print them, and compare with the list.",
            )
    raise Problem(
        f"at tau = {tau} the first wrong entry is entry {compare(tau).argmin()}",
        "When the function returns, entry k must still hold the weights after k updates. Print the list after each "
        "of the first steps, and compare it with a calculation by hand.",
    )


STUB = "worker view copy deepcopy threads NotImplementedError"
EXERCISES = [
    Exercise(
        "04.1",
        "How many workers are stable?",
        "predict",
        10,
        _check_worker_count,
        asked=STABILITY_PARAMETERS,
        is_plain=True,
    ),
    Exercise(
        "04.2",
        "Tune Hogwild! for eight workers",
        "design",
        25,
        _check_learning_rate,
        asked=ACCURACY_PARAMETERS,
        is_plain=True,
    ),
    Exercise("04.3", "The gradient that is never stale", "repair", 15, _check_delayed_descent, graded=False),
    Exercise("04.4", "Hogwild! with threads", "write", 30, check_hogwild, edition=2, stub=STUB),
]
