"""Whether a difference between methods is more than noise."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from functools import lru_cache

CERTAIN = 0.05  # a p below it counts as a difference


def against_best(values: Mapping[str, Sequence[float]], least: bool) -> tuple[str, dict[str, float]]:
    """Which method is the best on average, and for each other one the p of a difference from it.

    The values of one seed belong together, since its runs have the same initial weights and rows.  The p is the larger
    of two: that of a paired t-test of the two methods alone; and that of Tukey's test in blocks (the seeds), which
    allows for the best having been looked for among all of them, and takes the noise to be alike.  For two methods they
    are the same.  Where all methods are equal, the best is called better than some other in about 5 of 100 comparisons;
    where some are far noisier than others, more often: 10 of 100 for 17 methods whose noise differs threefold.

    Args:
        values: of each method, one a seed, in the same order; at least two methods and two seeds.
        least: whether the smallest mean is the best.
    """
    from scipy.stats import ttest_rel  # here, because it takes a second

    means = {name: statistics.fmean(own) for name, own in values.items()}
    seeds = [statistics.fmean(column) for column in zip(*values.values(), strict=True)]
    best, centre = (min if least else max)(means, key=lambda name: means[name]), statistics.fmean(seeds)
    left = [value - means[name] - seed + centre for name, own in values.items() for value, seed in zip(own, seeds)]
    freedom = (len(values) - 1) * (len(seeds) - 1)
    error = math.sqrt(sum(x * x for x in left) / freedom / len(seeds))
    found = {}
    for name, own in values.items():
        differences = [a - b for a, b in zip(own, values[best])]
        if max(differences) - min(differences) <= 1e-12 * max(map(abs, (*own, *values[best]))):  # no noise at all
            found[name] = 0.0 if any(differences) else 1.0
        else:
            among_all = chance_of_range(abs(means[name] - means[best]) / error, len(values), freedom)
            found[name] = max(float(ttest_rel(own, values[best]).pvalue), among_all)
    del found[best]
    return best, found


@lru_cache(maxsize=4096)
def chance_of_range(distance: float, groups: int, freedom: int) -> float:
    """How often the largest of so many equal means is so many standard errors above the smallest.  Takes 20 ms."""
    from scipy.stats import studentized_range

    return float(studentized_range.sf(distance, groups, freedom))
