"""What a few seeds say of a claimed ratio: it holds, it does not, or it cannot be told."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence

VERDICTS = ("holds", "does not hold", "cannot be told")
SAID = dict(
    zip(VERDICTS, ("The claim holds", "The claim does not hold", "Whether it holds cannot be told from these seeds"))
)


def half_width(deviation: float, seeds: int) -> float:
    """Half of the 95 % interval of a mean: t · s / √n, where t allows for s being known from so few seeds only."""
    from scipy.special import stdtrit

    return float(stdtrit(seeds - 1, 0.975)) * deviation / math.sqrt(seeds)


def interval(ratios: Sequence[float]) -> tuple[float, float, float]:
    """The geometric mean of two ratios or more, and where the true one lies with 95 % confidence: (mean, low, high).

    In logarithms, so that twice as fast and twice as slow are equally far from "the same".
    """
    logs = [math.log(ratio) for ratio in ratios]
    mean, half = statistics.fmean(logs), half_width(statistics.stdev(logs), len(logs))
    return math.exp(mean), math.exp(mean - half), math.exp(mean + half)


def verdict(ratios: Sequence[float | None], times: float) -> str:
    """One of `VERDICTS` on "the true ratio is at least ``times``".  A None is a run that never arrived."""
    there = [ratio for ratio in ratios if ratio is not None]
    if len(there) < len(ratios) or len(there) < 2:
        return "cannot be told"
    _, low, high = interval(there)
    return "holds" if low >= times else "does not hold" if high < times else "cannot be told"


def in_words(ratios: Sequence[float | None], times: float) -> str:
    """The claimed value, the measured one with its interval, and the verdict."""
    there = [ratio for ratio in ratios if ratio is not None]
    if len(there) < len(ratios):
        found = f"with {len(ratios) - len(there)} of {len(ratios)} seeds a run never reached the target"
    elif len(there) == 1:
        found = f"{there[0]:.2f} with one seed, which has no interval"
    else:
        found = "{:.2f}, and with 95 % confidence from {:.2f} to {:.2f}".format(*interval(there))
    return f"Claimed: {times:g}. Measured: {found}. {SAID[verdict(ratios, times)]}."
