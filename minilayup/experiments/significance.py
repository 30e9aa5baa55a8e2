"""Significance tests for differences between methods that were trained with the same seeds."""

import bisect
import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
lazy from scipy.special import stdtr, stdtrit

SIGNIFICANCE_LEVEL = 0.05
POWER = 2 / 3  # A number of seeds suffices if it detects a difference with this probability.
MAX_SEEDS = 1_000_000


@dataclass(frozen=True)
class MethodVerdict:
    """The outcome of testing one method against the best method of a comparison.

    Attributes:
        by_time: Whether methods were ranked by time to target. Otherwise they were ranked by final score.
        p_value: The corrected p-value of the difference from the best method, or None for the best method itself.
    """

    by_time: bool
    p_value: float | None = None

    @property
    def is_behind(self) -> bool:
        """Whether the method is significantly slower or worse than the best method."""
        return self.p_value is not None and self.p_value < SIGNIFICANCE_LEVEL

    def __str__(self) -> str:
        # `Comparison.verdicts` returns these strings and user code compares against them, so they must not change.
        if self.p_value is None:
            return "fastest" if self.by_time else "best"
        if not self.is_behind:
            return f"unclear, p {self.p_value:.2f}"
        label = "slower" if self.by_time else "worse"
        p_value = "<0.001" if self.p_value < 0.001 else f"{self.p_value:.3f}"
        return f"{label}, p {p_value}"


def half_width(deviation: float, seeds: int, level: float = SIGNIFICANCE_LEVEL) -> float:
    """Return the half-width t · s / √n of a mean's Student's t interval, for s = ``deviation``, n = ``seeds``.

    The interval misses the true mean with probability ``level``, so the default is a 95% interval.
    """
    return float(stdtrit(seeds - 1, 1 - level / 2)) * deviation / math.sqrt(seeds)


def log_time(seconds: float) -> float:
    """Return the log of the time to a target score. Zero (reached before training) counts as a nanosecond."""
    return math.log(max(seconds, 1e-9))


def estimate_mean(values: Sequence[float]) -> tuple[float, float, float]:
    """Return the mean of two or more values and the ends of its 95% Student's t interval. NaN propagates."""
    mean = statistics.fmean(values)
    half = math.nan if math.isnan(mean) else half_width(statistics.stdev(values), len(values))
    return mean, mean - half, mean + half


def estimate_ratio(logs: Sequence[float]) -> tuple[float, float, float]:
    """Return the geometric mean of two or more ratios and the ends of its 95% interval, given their logarithms."""
    mean, low, high = map(math.exp, estimate_mean(logs))
    return mean, low, high


class PairedTest:
    """The test for differences between several methods, from which all tables and verdicts follow.

    Each pair of methods has a t-test on its own differences, so the noise of a third method has no effect on it.
    Values are paired by seed, because runs with one seed share their initial weights and sample order.

    P-values and intervals have the Bonferroni correction for the number of pairs. All pairs count, because the results
    decide which method is the best. If all methods are equally good, at most 5% of comparisons report a difference.

    Args:
        values: One value per seed for each method, in the same seed order. Requires two or more methods and seeds.
        least: Whether smaller values are better.

    Attributes:
        best: The method with the best mean.
    """

    def __init__(self, values: Mapping[str, Sequence[float]], least: bool) -> None:
        self._values = values
        select_best = min if least else max
        self.best = select_best(values, key=lambda name: statistics.fmean(values[name]))
        self._pairs = math.comb(len(values), 2)
        self._seeds = len(values[self.best])

    def compute_p_value(self, first: str, second: str) -> float:
        """Return the corrected p-value of the difference between two methods."""
        return min(1.0, self._pairs * self._run_t_test(first, second))

    def estimate_difference(self, first: str, second: str) -> tuple[float, float, float]:
        """Return the mean of ``first - second``, and the 95% interval that excludes 0 if the two methods differ."""
        mean, deviation = self._subtract(first, second)
        half = half_width(deviation, self._seeds, SIGNIFICANCE_LEVEL / self._pairs)
        return mean, mean - half, mean + half

    def count_seeds(self, first: str, second: str, difference: float) -> int:
        """Estimate how many seeds detect a true ``difference`` between two methods with probability `POWER`."""
        _, deviation = self._subtract(first, second)

        def is_enough(seeds: int) -> bool:
            measured = difference - statistics.NormalDist().inv_cdf(POWER) * deviation / math.sqrt(seeds)
            return measured > half_width(deviation, seeds, SIGNIFICANCE_LEVEL / self._pairs)

        return bisect.bisect_left(range(MAX_SEEDS), True, lo=2, key=is_enough)

    def list_leaders(self) -> list[str]:
        """Return the winner, or else all methods that are not significantly behind the best one.

        A winner is ahead of all others in their t-tests. That claim needs no correction, because one failed test is
        enough to reject it.
        """
        others = [name for name in self._values if name != self.best]
        if all(self._run_t_test(name, self.best) < SIGNIFICANCE_LEVEL for name in others):
            return [self.best]
        return [name for name in self._values if self.compute_p_value(name, self.best) >= SIGNIFICANCE_LEVEL]

    def _run_t_test(self, first: str, second: str) -> float:
        """Return the two-sided p-value of a paired t-test, without a correction."""
        mean, deviation = self._subtract(first, second)
        if deviation == 0:  # The t statistic is undefined.
            return 0.0 if mean else 1.0
        return 2 * float(stdtr(self._seeds - 1, -abs(mean) * math.sqrt(self._seeds) / deviation))

    def _subtract(self, first: str, second: str) -> tuple[float, float]:
        """Return the mean and the standard deviation of two methods' differences, ignoring rounding in the latter."""
        ours = self._values[first]
        theirs = self._values[second]
        differences = np.subtract(ours, theirs)
        is_constant = np.ptp(differences) <= 1e-12 * np.abs([ours, theirs]).max()
        return float(differences.mean()), 0.0 if is_constant else float(differences.std(ddof=1))
