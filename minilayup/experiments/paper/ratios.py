"""Ratios of paired measurements with confidence intervals, and the verdicts that follow from them."""

import math
from dataclasses import dataclass
from statistics import fmean

from ..significance import estimate_ratio

REACHED = "reaches the claimed size"
UNDECIDED = "no clear difference"
UNCONFIRMED = "not confirmed"


@dataclass(frozen=True)
class Sample:
    """One positive value per seed.

    Attributes:
        values: The values, in seed order.
        misses: How many of them are only lower bounds, because their runs did not reach the target.
        upper_bounds: How many are only upper bounds, because their runs met the target by the first evaluation.
    """

    values: tuple[float, ...]
    misses: int = 0
    upper_bounds: int = 0

    @property
    def logs(self) -> list[float]:
        """The logarithms of the values. Zero, as for a target that the initial weights meet, counts as 1e-12."""
        return [math.log(max(value, 1e-12)) for value in self.values]

    @property
    def mean(self) -> float:
        """The geometric mean, or NaN if every run diverged."""
        return math.exp(fmean(self.logs))


@dataclass(frozen=True)
class Ratio:
    """The geometric mean of paired ratios with its 95% confidence interval. Above 1 favors the method under test.

    Attributes:
        value: The geometric mean. It and the interval are NaN if either sample has upper bounds.
        low: Lower end of the interval.
        high: Upper end of the interval.
        may_be_higher: Whether the numerator contains lower bounds.
        may_be_lower: Whether the denominator contains lower bounds.
        sets: The mean and the interval of each independent set of seeds, if the ratio is to be judged by them.
    """

    value: float
    low: float
    high: float
    may_be_higher: bool = False
    may_be_lower: bool = False
    sets: tuple[tuple[float, ...], ...] = ()

    @classmethod
    def of(cls, numerator: Sample, denominator: Sample, sets: int = 1) -> Ratio:
        """Compute a Student's t interval on the log ratios of two samples with the same seeds, in ``sets`` sets."""
        logs = [above - below for above, below in zip(numerator.logs, denominator.logs, strict=True)]
        if numerator.upper_bounds or denominator.upper_bounds:
            logs = [math.nan] * len(logs)
        size = len(logs) // sets
        intervals = tuple(estimate_ratio(logs[index * size : (index + 1) * size]) for index in range(sets))
        return cls(*estimate_ratio(logs), numerator.misses > 0, denominator.misses > 0, intervals)

    def is_above(self, threshold: float) -> bool:
        """Return whether every set is significantly above a threshold, whatever the missed runs would need."""
        return self.low > threshold and all(low > threshold for _, low, _ in self.sets) and not self.may_be_lower

    def is_below(self, threshold: float) -> bool:
        """Return whether every set is significantly below a threshold, whatever the missed runs would need."""
        return self.high < threshold and all(high < threshold for *_, high in self.sets) and not self.may_be_higher

    def judge(self, up_to: float | None = None, better: str = "faster", worse: str = "slower") -> str:
        """Return the verdict on a claim of an advantage.

        Args:
            up_to: The claimed size. It is a best case, so a measurement can reach it but never refute it.
            better: The verdict for a significant advantage.
            worse: The verdict for a significant disadvantage.
        """
        if self.is_above(1):
            return f"{better}; {REACHED}" if up_to is not None and self.is_above(up_to) else better
        if self.is_below(1):
            return worse
        return UNCONFIRMED if self.low > 1 or self.high < 1 else UNDECIDED

    def __format__(self, spec: str) -> str:
        if math.isnan(self.value) or (self.may_be_higher and self.may_be_lower):
            return "–"
        bound = "≥ " if self.may_be_higher else "≤ " if self.may_be_lower else ""
        value, low, high = (format(number, spec or ".2f") for number in (self.value, self.low, self.high))
        return f"{bound}{value} ({low}–{high})"

    def __str__(self) -> str:
        return format(self)
