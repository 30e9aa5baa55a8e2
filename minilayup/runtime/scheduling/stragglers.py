"""Simulated stragglers: workers that compute more slowly, either always or in turn."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ...errors import number, positive_int
from .threads import Clock, Program


@dataclass(frozen=True)
class MovingStraggler:
    """A slowdown that moves from worker to worker in a cycle. Pass it as ``train(slow=...)``.

    Worker 0 is slow first. A forward or backward pass keeps the speed with which it started.

    Args:
        factor: How many times slower the current straggler computes.
        seconds: Time until the slowdown moves to the next worker, on the run's clock.
        workers: Length of the cycle. Default: the method's number of workers, or in a comparison the largest one.
    """

    factor: float
    seconds: float
    workers: int | None = None

    def __post_init__(self) -> None:
        number("factor", self.factor, low=1)
        number("seconds", self.seconds, 0, open_low=True)
        if self.workers is not None:
            positive_int("workers", self.workers)


Slow = Mapping[Any, float] | MovingStraggler


class Slowdowns:
    """The current slowdown factor of each thread, by thread index. 1 is full speed.

    Args:
        clock: The run's clock.
        threads: Number of threads.
    """

    def __init__(self, clock: Clock, threads: int) -> None:
        self._clock = clock
        self._factors = [1.0] * threads
        self._workers: list[int] = []
        self._cycle = 1
        self._moving: MovingStraggler | None = None

    def assign(self, programs: Sequence[Program], slow: Mapping[Any, float], moving: MovingStraggler | None) -> None:
        """Set the factors from the ``slow`` argument of `minilayup.train`, once the threads are known."""
        self._factors = [float(slow.get(p.worker, 1)) * float(slow.get(p.group, 1)) for p in programs]
        self._workers = [program.worker for program in programs]
        self._cycle = (moving and moving.workers) or max(self._workers) + 1
        self._moving = moving

    def __len__(self) -> int:
        return len(self._factors)

    def __getitem__(self, thread: int) -> float:
        moving = self._moving
        if moving is not None and self._clock.now() // moving.seconds % self._cycle == self._workers[thread]:
            return moving.factor
        return self._factors[thread]
