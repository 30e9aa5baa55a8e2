"""The stopping conditions of a run (samples, seconds, target score) and the counter that assigns batches to threads."""

import math
from dataclasses import dataclass, field
from typing import Any

from ...errors import ArgumentError, number, positive_int
from ...weights.memory import Memory
from .threads import Clock


@dataclass(frozen=True)
class Batch:
    """One training batch and its position in the run.

    Attributes:
        index: Index of the batch in the run, from 0.
        samples: Number of samples taken before this batch, the input of the learning rate schedule. In a round (see
            `Run.rounds`), it is the same for all workers' batches of one step.
        data: Input of the task's loss function.
        left: Number of batches that the worker has left in the current round.
        lr: Scheduled learning rate for this batch.
    """

    index: int
    samples: int
    data: Any
    left: int = 0
    lr: float = math.nan

    @property
    def last(self) -> bool:
        """Whether this is the worker's last batch before workers synchronize (see `Run.rounds`)."""
        return self.left == 0


def find_next_evaluation(every: int | list[int], samples: int) -> int:
    """Return the first sample count above ``samples`` at which an evaluation is due, given `Plan.every`."""
    counts = every if isinstance(every, list) else [every]
    return next((count for count in counts if count > samples), (samples // counts[-1] + 1) * counts[-1])


@dataclass(eq=False, repr=False)
class Budget:
    """A shared counter that hands out batch numbers until the first stopping condition is met.

    At least one of ``samples``, ``seconds`` and ``target`` is required.

    Args:
        samples: Number of training samples. It is rounded up to whole batches, or to whole steps of all workers for
            methods that train in rounds.
        seconds: Training time, in the clock's seconds.
        target: Accuracy between 0 and 1, or loss for a task without an accuracy. It is checked at each evaluation.
        batch_size: Number of samples in one worker's batch.
        memory: Allocator for the counters. Defaults to process-local memory.

    Attributes:
        segment_end: Sample count at which training pauses for the next checkpoint, or None. A segment is the part of a
            run between two checkpoints. A round that has begun is completed first.
        pause_every: Training pauses for a checkpoint only at multiples of this number of batches. A method raises it if
            its communication spans several rounds.
    """

    samples: int | None
    seconds: float | None
    target: float | None
    batch_size: int
    memory: Memory = field(default_factory=Memory)

    def __post_init__(self) -> None:
        if self.samples is None and self.seconds is None and self.target is None:
            raise ArgumentError("No stopping condition. Pass epochs=, samples=, seconds= or target=.")
        if self.samples is not None:
            positive_int("samples", self.samples)
        if self.seconds is not None:
            number("seconds", self.seconds, 0, open_low=True)
        if self.target is not None:
            number("target", self.target)

        self.segment_end: int | None = None
        self.pause_every = 1
        self._taken = self.memory.integers(1)
        self._closed = self.memory.integers(1)

    def take(self, clock: Clock, batches: int = 1, first: int | None = None) -> int | None:
        """Reserve consecutive batches from the run's training budget.

        Args:
            clock: Clock of the run.
            batches: Number of batches to reserve.
            first: Number of the first batch of a round that all workers share. The first worker to ask reserves the
                whole round, and the other workers get the same answer.

        Returns:
            The number of the first reserved batch, or None if the budget is spent.
        """
        clock.check()  # The only cancellation point of a thread that never waits.
        with self.memory.lock:
            if first is not None and self._taken[0] > first:
                return first
            if self.is_spent(clock):
                return None
            self._taken[0] += batches
            return self._taken[0] - batches

    def is_spent(self, clock: Clock) -> bool:
        """Return whether no batch is left before the next checkpoint or the end of the run."""
        taken = self._taken[0]
        if self.samples is not None and taken * self.batch_size >= self.samples:
            return True
        if self.closed and self.target is not None:  # Further batches would add to the time to the target.
            return True
        if taken % self.pause_every == 0 and (self.closed or taken * self.batch_size >= self.limit):
            return True
        return self.seconds is not None and clock.now() >= self.seconds

    def advance_to(self, taken: int) -> None:
        """Raise the batch count to ``taken``, as reported by the process that reserves batches for all workers."""
        self._taken[0] = max(self._taken[0], taken)

    def rewind(self, completed: int) -> None:
        """Lower the batch count to ``completed``, to make up for the batches that a lost worker had reserved."""
        self._taken[0] = min(self._taken[0], completed)

    def index(self, taken: int) -> int:
        """Map a batch number from `take` to the index of the batch in the data order."""
        return taken

    @property
    def stride(self) -> int:
        """The distance between two consecutive results of `index`."""
        return 1

    @property
    def limit(self) -> float:
        """The sample count of the next checkpoint or the end of the run; infinity if neither is set."""
        return min(math.inf if limit is None else limit for limit in (self.samples, self.segment_end))

    def steps_left(self, first: int, workers: int) -> float:
        """Return how many batches each worker can take, from batch ``first`` on, before the end of the run.

        Checkpoints do not count, because shortening a round would change the algorithm.
        """
        if self.samples is None:
            return math.inf
        return math.ceil((self.samples / self.batch_size - first) / workers)

    @property
    def taken(self) -> int:
        """The number of batches reserved so far."""
        return self._taken[0]

    @property
    def closed(self) -> bool:
        """Whether `close` has ended the run early."""
        return bool(self._closed[0])

    def close(self) -> None:
        """Stop handing out batches, because the target score is reached or a graceful stop was requested."""
        self._closed[0] = 1

    def reopen(self) -> None:
        """Undo `close`, to resume a run that was stopped gracefully."""
        self._closed[0] = 0

    def is_run_finished(self, seconds: float) -> bool:
        """Return whether the run is over at clock time ``seconds``, rather than paused for a checkpoint."""
        out_of_samples = self.samples is not None and self.taken * self.batch_size >= self.samples
        out_of_time = self.seconds is not None and seconds >= self.seconds
        return self.closed or out_of_samples or out_of_time


@dataclass(eq=False, repr=False, kw_only=True)
class RankBudget(Budget):
    """The `Budget` of one rank in an asynchronous multi-node run, where ranks send each other their batch counts.

    No rank waits for a reply, so the run can overshoot by the batches taken while a count is in transit. Rank r of n
    trains on batches r, r + n, r + 2n, ... of the data order, at its own pace.
    """

    rank: int
    ranks: int

    def __post_init__(self) -> None:
        super().__post_init__()
        self._local_batches = self.memory.integers(1)

    @property
    def local_batches(self) -> int:
        """The number of batches that this rank has taken."""
        return self._local_batches[0]

    def index(self, taken: int) -> int:
        """Advance to this rank's next batch and return its index in the data order."""
        self._local_batches[0] += 1
        return self.rank + self.ranks * (self._local_batches[0] - 1)

    @property
    def stride(self) -> int:
        return self.ranks

    def add_remote_batches(self, batches: int) -> None:
        """Add batches that another rank has taken to the total."""
        with self.memory.lock:
            self._taken[0] += batches
