"""Legacy tests on the results of a `Comparison`, which the package itself no longer uses."""

import math

from ..experiments.comparison import Comparison
from ..experiments.significance import estimate_mean


def is_good(verdict: str | None) -> bool:
    """Return whether a string from `Comparison.verdicts` marks the best method or one not significantly behind it."""
    return verdict is not None and verdict.startswith(("fastest", "best", "unclear"))


def time_ratio(comparison: Comparison, name: str, baseline: Comparison, reference: str) -> float:
    """Divide the time to target score of method ``name`` in ``comparison`` by that of ``reference`` in ``baseline``.

    Returns:
        The geometric mean of the ratio over seeds. NaN if the difference is not significant, if the runs cannot be
        paired by seed, or if any run missed the target.
    """
    ours, theirs = (
        each._get_log_times(method) if method in each.results and each.has_reached_target(method) else {}
        for each, method in ((comparison, name), (baseline, reference))
    )
    if len(ours) < 2 or ours.keys() != theirs.keys():
        return math.nan
    mean, low, high = estimate_mean([ours[seed] - theirs[seed] for seed in ours])
    return math.nan if low <= 0 <= high else math.exp(mean)
