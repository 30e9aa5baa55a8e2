"""Confidence intervals and verdicts for a claimed speedup that was measured with a few seeds."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence

from ...experiments.significance import half_width as half_width

VERDICTS = ("holds", "does not hold", "cannot be told")
VERDICT_TEXT = {
    "holds": "The claim holds",
    "does not hold": "The claim does not hold",
    "cannot be told": "Whether it holds cannot be told from these seeds",
}


def interval(ratios: Sequence[float]) -> tuple[float, float, float]:
    """Return the geometric mean of two or more ratios and its 95% confidence interval, as (mean, low, high).

    The interval is computed on logarithms so that twice as fast and twice as slow are equally far from 1.
    """
    logs = [math.log(ratio) for ratio in ratios]
    mean = statistics.fmean(logs)
    half = half_width(statistics.stdev(logs), len(logs))
    return math.exp(mean), math.exp(mean - half), math.exp(mean + half)


def verdict(ratios: Sequence[float | None], times: float) -> str:
    """Test whether the true speedup is at least ``times``, given one measured ratio per seed.

    A ratio is None if a run missed the target score. The result is "holds", "does not hold" or "cannot be told"
    (inconclusive).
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
        measured = f"with {len(ratios) - len(reached)} of {len(ratios)} seeds a run never reached the target"
    elif len(reached) == 1:
        measured = f"{reached[0]:.2f} with one seed, which has no interval"
    else:
        mean, low, high = interval(reached)
        measured = f"{mean:.2f}, and with 95 % confidence from {low:.2f} to {high:.2f}"
    return f"Claimed: {times:g}. Measured: {measured}. {VERDICT_TEXT[verdict(ratios, times)]}."
