"""Significance tests for differences between methods that were trained with the same seeds."""

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
lazy from scipy.special import stdtrit
lazy from scipy.stats import studentized_range, ttest_rel  # The import takes a second.

SIGNIFICANCE_LEVEL = 0.05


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


def compare_with_best(values: Mapping[str, Sequence[float]], least: bool) -> tuple[str, dict[str, float]]:
    """Find the method with the best mean and test every other method against it.

    Values are paired by seed, because runs with one seed share their initial weights and sample order. Each p-value is
    the larger of two: that of a paired t-test, and that of Tukey's test with seeds as blocks. Tukey's test corrects for
    selecting the best of several methods, but assumes equal variances. For two methods the tests coincide.

    If all methods are equally good, about 5% of comparisons report a significant difference. Unequal variances raise
    this rate, to 10% for 17 methods whose noise differs threefold.

    Args:
        values: One value per seed for each method, in the same seed order. Requires two or more methods and seeds.
        least: Whether smaller values are better.

    Returns:
        The name of the best method, and the p-value of each other method.
    """
    means = {name: statistics.fmean(per_seed) for name, per_seed in values.items()}
    select_best = min if least else max
    best = select_best(means, key=means.__getitem__)

    table = np.array(list(values.values()))
    methods, seeds = table.shape
    residuals = table - table.mean(axis=1, keepdims=True) - table.mean(axis=0) + table.mean()
    degrees_of_freedom = (methods - 1) * (seeds - 1)
    standard_error = math.sqrt(np.sum(residuals**2) / degrees_of_freedom / seeds)

    p_values = {}
    for name, per_seed in values.items():
        if name == best:
            continue
        differences = np.subtract(per_seed, values[best])
        scale = max(map(abs, (*per_seed, *values[best])))
        if max(differences) - min(differences) <= 1e-12 * scale:  # The t statistic is undefined at zero variance.
            p_values[name] = 0.0 if any(differences) else 1.0
        else:
            tukey = tukey_p_value(abs(means[name] - means[best]) / standard_error, methods, degrees_of_freedom)
            p_values[name] = max(float(ttest_rel(per_seed, values[best]).pvalue), tukey)
    return best, p_values


@lru_cache(maxsize=4096)  # One evaluation takes 20 ms.
def tukey_p_value(distance: float, groups: int, degrees_of_freedom: int) -> float:
    """Return the p-value of Tukey's range test.

    This is the probability that, among ``groups`` equally good methods, the best and worst means differ by more than
    ``distance`` standard errors.
    """
    return float(studentized_range.sf(distance, groups, degrees_of_freedom))
