"""Detection of a learning rate schedule that was written for another clock, such as epochs instead of steps."""

from __future__ import annotations

from ...errors import warn
from ..plan import Plan
from ..run import get_multiplier

POINTS = 100  # Evenly spaced steps at which the rate is read.
MAX_STEPS = 50_000  # How far to look ahead. A scheduler has to compute every step on the way.
VANISHED = 1e-4  # Relative to the peak. A decay that fits the run is this low only at its very end.
LOW = 0.02  # Step decays of ImageNet recipes are this low for up to half of the run.

CLOCK_ADVICE = (
    "schedule= counts samples, and scheduler= steps after one batch per replica. For a scheduler that was written for "
    "epochs or for another method, pass scheduler_every='epoch' or the number of samples per step."
)
RESUME_ADVICE = "A resumed run keeps its original number of steps. To train further, pass a schedule with a new length."


def check_learning_rates(plan: Plan, start: int, end: int) -> None:
    """Warn if the scheduled learning rate is negligible for much of a run.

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
    evenly = [last * index // POINTS for index in range(1, POINTS + 1)]
    rates = {  # The first steps contain the peak of a schedule that is much too short.
        step: plan.rule.at(step * step_size).lr * get_multiplier(plan.schedule, step * step_size)
        for step in (*range(min(last, POINTS)), *evenly)
    }
    peak = max(rates.values())
    remaining = [rates[step] for step in evenly if step * step_size >= start]

    # The minimums refer to the whole run, so that resuming near the end of a decay stays quiet.
    for level, minimum in ((VANISHED, max(0.25 * len(remaining), 0.05 * POINTS)), (LOW, 0.75 * POINTS)):
        count = sum(rate <= level * peak for rate in remaining)
        if count > minimum:
            warn(
                f"The schedule keeps the learning rate of {plan.method} below {level * 100:g}% of its peak for "
                f"{count / len(remaining):.0%} of the samples from {start:,} to {(last + 1) * step_size:,}. "
                f"{RESUME_ADVICE if start else CLOCK_ADVICE}"
            )
            return
