"""Detection of a learning rate schedule that was written for another clock, such as epochs instead of steps.

A run checks its schedule before it trains or resumes, for at most `MAX_STEPS` steps ahead. With ``seconds=`` or
``target=``, the length is unknown, so the check comes after the run. Warm restarts, ``CyclicLR`` and a cosine that
changes only once per epoch may rise without a warning. Custom loops are not checked.
"""

import math
from itertools import groupby, pairwise

from ...errors import warn
from ...schedules import get_multiplier
from ..config.plan import Plan

POINTS = 100  # Evenly spaced steps at which the rate is read.
MAX_STEPS = 50_000  # How far to look ahead. A scheduler has to compute every step on the way.
VANISHED = 1e-4  # Relative to the peak. A decay that fits the run is this low only at its very end.
LOW = 0.02  # Step decays of ImageNet recipes are this low for up to half of the run.
COSINE_TOLERANCE = 0.05  # Relative to the decay. The straight lines of CyclicLR differ from a cosine by up to 0.1.

CLOCK_ADVICE = (
    "schedule= counts samples, and scheduler= steps after one batch per replica. For a scheduler that was written for "
    "epochs or for another method, pass scheduler_every='epoch' or the number of samples per step."
)
RESUME_ADVICE = "To train a resumed run further, pass a longer schedule=, or a scheduler= that takes the steps."


def check_learning_rates(plan: Plan, start: int, end: int) -> None:
    """Warn if the scheduled learning rate is negligible for much of a run, or rises again after a cosine decay.

    Args:
        plan: The run's configuration.
        start: Samples that were trained before the run was resumed, or 0.
        end: Samples at the end of the run.

    Raises:
        ArgumentError: If one of the rates is negative.
    """
    step_size = plan.batch_size * (plan.method.workers if plan.method.synchronous else 1)
    last = min(end - 1, start + MAX_STEPS * step_size) // step_size
    if last < 1 or not plan.rule.lr:
        return

    def get_rate(step: int) -> float:
        return plan.rule.at(step * step_size).lr * get_multiplier(plan.schedule, step * step_size)

    advice = RESUME_ADVICE if start else CLOCK_ADVICE
    evenly = [last * index // POINTS for index in range(1, POINTS + 1)]
    # The first steps contain the peak of a schedule that is much too short.
    rates = {step: get_rate(step) for step in sorted({*range(min(last, POINTS)), *evenly})}
    peak = max(rates.values())
    remaining = [rates[step] for step in evenly if step * step_size >= start]

    # The minimums refer to the whole run, so that resuming near the end of a decay stays quiet.
    for level, minimum in ((VANISHED, max(0.25 * len(remaining), 0.05 * POINTS)), (LOW, 0.75 * POINTS)):
        count = sum(rate <= level * peak for rate in remaining)
        if count > minimum:
            warn(
                f"The schedule keeps the learning rate of {plan.method} below {level * 100:g}% of its peak for "
                f"{count / len(remaining):.0%} of the samples from {start:,} to {(last + 1) * step_size:,}. {advice}"
            )
            return

    if turn := _find_first_decay(list(rates.values())):  # Only then is it worth reading every step.
        steps = min(last, 2 * list(rates)[turn[1] + 1]) + 1
        levels = [rate for rate, _ in groupby(map(get_rate, range(steps)))]
        follows_epochs = len(levels) <= math.ceil(steps * step_size / len(plan.task.train))
        if not follows_epochs and _is_cosine_cycle(levels):
            warn(
                f"The schedule's cosine decay ends long before the run of {plan.method} does, so the learning rate "
                f"rises again and oscillates. {advice}"
            )


def _find_first_decay(rates: list[float]) -> tuple[int, int] | None:
    """Return the indices at which the rates first fall and then first rise again, or None if they do not."""
    top = None
    for index, (rate, following) in enumerate(pairwise(rates)):
        if top is None and following < rate:
            top = index
        elif top is not None and following > rate:
            return top, index
    return None


def _is_cosine_cycle(rates: list[float]) -> bool:
    """Return whether the rates fall along a cosine and follow it at least halfway up, unlike a warm restart."""
    top, bottom = _find_first_decay(rates) or (0, 0)
    length = bottom - top
    height = rates[top] - rates[bottom]
    cycle = rates[top : bottom + length + 1]
    return len(cycle) > 1.5 * length > 0 and all(
        abs((rate - rates[bottom]) / height - (1 + math.cos(math.pi * index / length)) / 2) < COSINE_TOLERANCE
        for index, rate in enumerate(cycle)
    )
