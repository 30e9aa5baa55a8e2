"""Input data for the animated replay in the `minilayup race` report: batch times and learning curves."""

from typing import Any

import numpy as np

from ...display.json_output import replace_non_finite
from ...trainer.results.result import Result
from ..comparison import Comparison
from ..measure import batch_intervals
from ..sweep import Sweep
from .verdict import label_method


def encode_race(race: Sweep) -> dict[str, Any]:
    """Encode each method's first run per condition for the HTML report's animation, in a few tens of kB of JSON."""
    return {
        condition: {"goal": comparison.target, "teams": encode_methods(comparison, condition)}
        for condition, comparison in race.comparisons.items()
        if comparison.completed
    }


def encode_methods(comparison: Comparison, condition: str) -> list[dict[str, Any]]:
    """Encode the first run of each method of a comparison for the HTML report's animation."""
    return [
        {
            "name": "SGD (no straggler)" if (condition, name) == ("slowed", "SGD") else label_method(name),
            "waits": name == "SyncSGD",  # Whether the workers wait at a barrier.
            "slow": next(map(int, run.settings["slow"]), None),  # The straggler's index.
            "there": replace_non_finite(run.to_target(comparison.target or 0)),  # Seconds to target.
            "curve": [[to_tenths(point.seconds), round(point.score, 3)] for point in run.points],
            "workers": encode_batches(run),
        }
        for name, run in comparison._first_runs.items()
    ]


def encode_batches(run: Result) -> list[list[int]]:
    """Encode each worker's timeline as alternating idle and batch durations, in tenths of a second."""
    events = run.trace.events()
    timelines = []
    for worker in range(run.workers):
        intervals = batch_intervals(event for event in events if event.worker == worker)
        boundaries = [to_tenths(seconds) for interval in intervals for seconds in interval]
        timelines.append(np.diff([0, *boundaries]).tolist())
    return timelines


def to_tenths(seconds: float) -> int:
    """Round a time to an integer number of tenths of a second."""
    return round(10 * seconds)
