"""The time average of drift on the virtual clock.

Evaluations are too rare to average over, and they can all fall on the same phase of a round, such as just before local
SGD averages its replicas. Drift is therefore sampled at times of its own.
"""

import math
from collections.abc import Callable

GOLDEN_RATIO = (math.sqrt(5) - 1) / 2  # Its multiples spread evenly over the phases of any cycle.
GROWTH = 1 / 32  # The sampling interval as a fraction of the elapsed time, which bounds the cost of a long run.


class DriftMeter:
    """A sampler of drift at irregular virtual times. It does not affect training.

    Args:
        measure: Function that returns the current drift.
        interval: Shortest mean time between two samples.

    Attributes:
        state: The number of samples, the start of the current interval, and the sums of drift × time and of time.
    """

    def __init__(self, measure: Callable[[], float], interval: float) -> None:
        self._measure = measure
        self._interval = interval
        self.state = [0.0, 0.0, 0.0, 0.0]

    def on_advance(self, time: float) -> float:
        """Take the samples that are due before ``time``, and return when the next one is due.

        The clock calls this before it advances to ``time``. The weights do not change in between.
        """
        drift = None
        while True:
            count, start, total, seconds = self.state
            length = max(self._interval, GROWTH * start)
            due = start + length * ((count + 1) * GOLDEN_RATIO % 1)
            if due >= time:
                return due
            if drift is None:
                drift = self._measure()
            self.state = [count + 1, start + length, total + drift * length, seconds + length]

    @property
    def mean(self) -> float | None:
        """The time average of the samples, or None without any."""
        _, _, total, seconds = self.state
        return total / seconds if seconds else None
