"""The handle that `minilayup.train` passes to its ``watch=`` callback."""

from collections import Counter

from ..results.evaluate import Evaluator


class Watch:
    """A handle for monitoring a training run in progress and stopping it early."""

    def __init__(self, evaluator: Evaluator) -> None:
        self._run = evaluator.run
        self._evaluator = evaluator

    @property
    def samples(self) -> int:
        """The number of samples trained on so far."""
        return self._run.samples

    @property
    def seconds(self) -> float:
        """The training time so far, in wall-clock or virtual seconds depending on the engine."""
        return self._run.clock.now()

    def loss(self) -> float | None:
        """Return the mean training loss since the previous call, or None if there are no new batches."""
        total_loss, total_batches = self._evaluator.loss_totals()
        reported_loss, reported_batches = self._evaluator.watched
        self._evaluator.watched = (total_loss, total_batches)
        new_loss = total_loss - reported_loss
        new_batches = total_batches - reported_batches
        return new_loss / new_batches if new_batches else None

    def staleness(self) -> Counter[int]:
        """Return a histogram that maps each staleness to its number of layer updates so far."""
        return self._run.trace.staleness()

    def stop(self) -> None:
        """Stop the run gracefully. No new batch starts, and `minilayup.train` returns the result so far."""
        self._run.budget.close()
