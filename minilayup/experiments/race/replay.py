"""A race as data for a figure that replays it: when each worker began and ended each batch, and how the score rose."""

from __future__ import annotations

from typing import Any

from ...runtime.results.result import Result, finite
from ..comparison import Comparison
from ..findings import PLAIN
from ..measure import computed
from ..sweep import Sweep


def replay(race: Sweep) -> dict[str, Any]:
    """The first seed of each method under each condition; a few ten kB as JSON.

    Times are whole tenths of the clock's seconds.
    """
    return {
        condition: {"goal": comparison.target, "teams": teams(comparison)}
        for condition, comparison in race.comparisons.items()
        if any(comparison.results.values())
    }


def teams(comparison: Comparison) -> list[dict[str, Any]]:
    """What the figure needs of each method."""
    return [
        {
            "name": PLAIN.get(name, name),
            "waits": name == "SyncSGD",
            "slow": next(map(int, runs[0].settings["slow"]), None),
            "there": finite(runs[0].to_target(comparison.target or 0)),
            "curve": [[tenths(point.seconds), round(point.score, 3)] for point in runs[0].points],
            "workers": spans(runs[0]),
        }
        for name, runs in comparison.results.items()
        if runs
    ]


def spans(run: Result) -> list[list[int]]:
    """For each worker the pause before a batch and the batch's duration, in turn."""
    batches, found = computed(run.trace), list[list[int]]()
    for worker in range(run.workers):
        now, own = 0, list[int]()
        for start, end in batches.get(worker, []):
            own += [tenths(start) - now, tenths(end) - tenths(start)]
            now = tenths(end)
        found.append(own)
    return found


def tenths(seconds: float) -> int:
    """Whole tenths of a second."""
    return round(10 * seconds)
