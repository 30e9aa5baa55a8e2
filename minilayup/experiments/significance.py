"""Significance tests for differences between methods that were trained with the same seeds."""

import bisect
import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
lazy from scipy.special import stdtr, stdtrit
lazy from scipy.stats import studentized_range  # The import takes a second.

SIGNIFICANCE_LEVEL = 0.05
POWER = 2 / 3  # A number of seeds suffices if it detects a difference with this probability.
MAX_SEEDS = 1_000_000


@dataclass(frozen=True)
class Verdict:
    """The outcome of testing one method against the best method of a comparison.

    Attributes:
        by_time: Whether methods were ranked by time to target. Otherwise they were ranked by final score.
        p_value: The p-value of the difference from the best method, or None for the best method itself.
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


def half_width(deviation: float, seeds: int) -> float:
    """Return the half-width t · s / √n of a mean's 95% Student's t interval, for s = ``deviation``, n = ``seeds``."""
    return float(stdtrit(seeds - 1, 0.975)) * deviation / math.sqrt(seeds)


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

    Values are paired by seed, because runs with one seed share their initial weights and sample order. Two methods
    differ if both a paired t-test and Tukey's test with seeds as blocks say so. Tukey's test corrects for the number
    of pairs, but assumes equal variances. For two methods the tests coincide.

    A winner is a method that is ahead of all others in their t-tests. Its pairs need no correction, because one
    failed test is enough to reject that claim.

    If all methods are equally good, about 5% of comparisons report a significant difference. Unequal variances raise
    this rate, to 10% for 17 methods whose noise differs threefold.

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
        self._methods = len(values)
        self._seeds = len(values[self.best])

        table = np.array(list(values.values()))
        residuals = table - table.mean(axis=1, keepdims=True) - table.mean(axis=0) + table.mean()
        self._pooled_deviation = math.sqrt(np.sum(residuals**2) / self._count_degrees_of_freedom(self._seeds))

        leads = [self._subtract(name, self.best) for name in values if name != self.best]
        self._has_winner = all(_run_t_test(*lead, self._seeds) < SIGNIFICANCE_LEVEL for lead in leads)

    def compute_p_value(self, first: str, second: str) -> float:
        """Return the p-value of the difference between two methods."""
        mean, deviation = self._subtract(first, second)
        p_value = _run_t_test(mean, deviation, self._seeds)
        return max(p_value, self._run_tukey_test(mean, self._seeds)) if self._is_corrected(first, second) else p_value

    def estimate_difference(self, first: str, second: str) -> tuple[float, float, float]:
        """Return the mean of ``first - second``, and the 95% interval that excludes 0 if the two methods differ."""
        mean, deviation = self._subtract(first, second)
        half = half_width(deviation, self._seeds)
        if self._is_corrected(first, second):
            distance = _find_critical_range(self._methods, self._count_degrees_of_freedom(self._seeds))
            half = max(half, distance * self._pooled_deviation / math.sqrt(self._seeds))
        return mean, mean - half, mean + half

    def count_seeds(self, first: str, second: str, difference: float) -> int:
        """Estimate how many seeds detect a true ``difference`` between two methods with probability `POWER`."""
        _, deviation = self._subtract(first, second)
        # The few differences of one pair can be close together by chance.
        deviation = max(deviation, math.sqrt(2) * self._pooled_deviation)

        def is_enough(seeds: int) -> bool:
            measured = difference - statistics.NormalDist().inv_cdf(POWER) * deviation / math.sqrt(seeds)
            if measured <= half_width(deviation, seeds):
                return False
            return self._run_tukey_test(measured, seeds) < SIGNIFICANCE_LEVEL

        limit = 2
        while limit < MAX_SEEDS and not is_enough(limit):
            limit *= 2
        return bisect.bisect_left(range(limit), True, lo=limit // 2 + 1, key=is_enough)

    def _subtract(self, first: str, second: str) -> tuple[float, float]:
        """Return the mean and the standard deviation of two methods' differences, ignoring rounding in the latter."""
        ours = self._values[first]
        theirs = self._values[second]
        differences = np.subtract(ours, theirs)
        is_constant = np.ptp(differences) <= 1e-12 * np.abs([ours, theirs]).max()
        return float(differences.mean()), 0.0 if is_constant else float(differences.std(ddof=1))

    def _is_corrected(self, first: str, second: str) -> bool:
        _, deviation = self._subtract(first, second)
        return deviation > 0 and not (self._has_winner and self.best in (first, second))

    def _count_degrees_of_freedom(self, seeds: int) -> int:
        return (self._methods - 1) * (seeds - 1)

    def _run_tukey_test(self, difference: float, seeds: int) -> float:
        """Return the probability that the best and worst of equally good methods are more than ``difference`` apart."""
        distance = abs(difference) * math.sqrt(seeds) / self._pooled_deviation if self._pooled_deviation else math.inf
        return _compute_range_p_value(distance, self._methods, self._count_degrees_of_freedom(seeds))


def _run_t_test(mean: float, deviation: float, seeds: int) -> float:
    """Return the two-sided p-value of a paired t-test, from the mean and standard deviation of the differences."""
    if deviation == 0:  # The t statistic is undefined.
        return 0.0 if mean else 1.0
    return 2 * float(stdtr(seeds - 1, -abs(mean) * math.sqrt(seeds) / deviation))


@lru_cache(maxsize=4096)  # One evaluation takes 20 ms.
def _compute_range_p_value(distance: float, groups: int, degrees_of_freedom: int) -> float:
    return float(studentized_range.sf(distance, groups, degrees_of_freedom))


@lru_cache
def _find_critical_range(groups: int, degrees_of_freedom: int) -> float:
    """Return the distance between two means, in standard errors, above which Tukey's test finds a difference."""
    return float(studentized_range.isf(SIGNIFICANCE_LEVEL, groups, degrees_of_freedom))
