"""Detection of a learning rate that decays to nothing long before the run ends.

That happens if ``schedule=`` was not written in samples, or if a run is resumed beyond the end of its decay. A run
checks its rates before it trains or resumes, for at most `MAX_STEPS` steps ahead. With ``seconds=`` or ``target=``,
the length is unknown, so the check comes after the run. Custom loops are not checked.
"""

from ...errors import warn
from ...schedules import get_multiplier
from ..config.plan import Plan

POINTS = 100  # Evenly spaced steps at which the rate is read.
MAX_STEPS = 50_000  # How far to look ahead. A scheduler has to compute every step on the way.
VANISHED = 1e-4  # Relative to the peak. A decay that fits the run is this low only at its very end.

UNIT_ADVICE = "Lengthen the decay: schedule= counts samples, and scheduler= counts intervals of scheduler_every=."
RESUME_ADVICE = "To train a resumed run further, pass a longer schedule=, or a scheduler= that takes the steps."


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

    def get_rate(step: int) -> float:
        return plan.rule.at(step * step_size).lr * get_multiplier(plan.schedule, step * step_size)

    evenly = [last * index // POINTS for index in range(1, POINTS + 1)]
    # The first steps contain the peak of a schedule that is much too short.
    rates = {step: get_rate(step) for step in sorted({*range(min(last, POINTS)), *evenly})}
    peak = max(rates.values())
    remaining = [rates[step] for step in evenly if step * step_size >= start]

    vanished = sum(rate <= VANISHED * peak for rate in remaining)
    # The second bound refers to the whole run, so that resuming near the end of a decay stays quiet.
    if vanished > max(0.25 * len(remaining), 0.05 * POINTS):
        warn(
            f"The schedule keeps the learning rate of {plan.method} below {VANISHED:.2%} of its peak for "
            f"{vanished / len(remaining):.0%} of the samples from {start:,} to {(last + 1) * step_size:,}. "
            f"{RESUME_ADVICE if start else UNIT_ADVICE}"
        )
