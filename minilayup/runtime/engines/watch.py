"""A run that goes on, as seen from outside."""

from __future__ import annotations

from collections import Counter

from ...run import Run
from ..results.evaluate import Evaluator


class Watch:
    """A run that goes on, as seen from outside: how far it is, and a way to end it."""

    def __init__(self, run: Run, evaluator: Evaluator) -> None:
        self._run, self._evaluator, self._before = run, evaluator, (0.0, 0)

    @property
    def samples(self) -> int:
        """Trained so far."""
        return self._run.samples

    @property
    def seconds(self) -> float:
        """The clock's, since the run began."""
        return self._run.clock.now()

    def loss(self) -> float | None:
        """Mean training loss of the batches since this was last asked; None if there was none."""
        total, batches = self._evaluator.trained()
        new, self._before = (total - self._before[0], batches - self._before[1]), (total, batches)
        return new[0] / new[1] if new[1] else None

    def staleness(self) -> Counter[int]:
        """How many writes had which staleness so far."""
        return self._run.trace.staleness()

    def stop(self) -> None:
        """End the run in good order: no more batches are begun, and `train` returns what there is."""
        self._run.budget.close()
