"""Confidence intervals and verdicts for a claimed speedup that was measured with a few seeds."""

import math
from collections.abc import Sequence

from ...experiments.significance import estimate_ratio
from ...experiments.significance import half_width as half_width

# Stored results contain the keys. Readers see the values instead, because a measurement in
# one setting cannot refute an "up to" claim.
VERDICT_TEXT = {
    "holds": "reached in this setting",
    "does not hold": "not reached in this setting",
    "cannot be told": "inconclusive",
}


def interval(ratios: Sequence[float]) -> tuple[float, float, float]:
    """Return the geometric mean of two or more ratios and its 95% confidence interval, as (mean, low, high).

    The interval is computed on logarithms so that twice as fast and twice as slow are equally far from 1.
    """
    return estimate_ratio(list(map(math.log, ratios)))


def verdict(ratios: Sequence[float | None], times: float) -> str:
    """Test whether the true speedup is at least ``times``, given one measured ratio per seed.

    A ratio is None if a run missed the target score. The result is a key of `VERDICT_TEXT`, and applies only to the
    setting that was measured.
    """
    reached = [ratio for ratio in ratios if ratio is not None]
    if len(reached) < len(ratios) or len(reached) < 2:
        return "cannot be told"

    _, low, high = interval(reached)
    if low >= times:
        return "holds"
    if high < times:
        return "does not hold"
    return "cannot be told"


def describe_verdict(ratios: Sequence[float | None], times: float) -> str:
    """Describe the claimed speedup, the measured speedup with its confidence interval, and the verdict."""
    reached = [ratio for ratio in ratios if ratio is not None]
    if len(reached) < len(ratios):
        misses = len(ratios) - len(reached)
        measured = f"no interval, because a run missed the target with {misses} of {len(ratios)} seeds"
    elif len(reached) == 1:
        measured = f"{reached[0]:.2f} from one seed, which gives no interval"
    else:
        mean, low, high = interval(reached)
        measured = f"{mean:.2f} (95% confidence interval {low:.2f} to {high:.2f})"
    return f"Claimed: {times:g}. Measured: {measured}. Verdict: {VERDICT_TEXT[verdict(ratios, times)]}."
