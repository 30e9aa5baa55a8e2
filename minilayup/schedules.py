"""Learning rate schedules: functions from the number of samples seen to a multiplier of the base learning rate."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from .errors import SetupError, check_type, number, positive_int

#: A function from the number of samples seen to a multiplier of the learning rate.
Schedule = Callable[[int], float]


@dataclass(frozen=True)
class Constant:
    """A constant learning rate: the multiplier is always 1."""

    def __call__(self, samples: int) -> float:
        return 1.0


@dataclass(frozen=True)
class WarmUp:
    """A linear warm-up of the learning rate multiplier from 0 to 1.

    Args:
        samples: Length of the warm-up, in samples.
        then: Schedule after the warm-up. It counts samples from the end of the warm-up.
    """

    samples: int
    then: Schedule = Constant()

    def __post_init__(self) -> None:
        positive_int("samples", self.samples)

    def __call__(self, samples: int) -> float:
        if samples < self.samples:
            return (samples + 1) / self.samples
        return self.then(samples - self.samples)


@dataclass(frozen=True)
class Step:
    """A step decay of the learning rate.

    Args:
        every: Number of samples between two decays.
        factor: Multiplier applied at each decay, between 0 and 1.
    """

    every: int
    factor: float = 0.1

    def __post_init__(self) -> None:
        positive_int("every", self.every)
        number("factor", self.factor, 0, 1)

    def __call__(self, samples: int) -> float:
        return float(self.factor ** (samples // self.every))


@dataclass(frozen=True)
class Cosine:
    """Cosine annealing of the learning rate (Loshchilov and Hutter 2017, arXiv 1608.03983).

    Args:
        samples: Number of samples over which the multiplier falls from 1 to ``floor``.
        floor: Final multiplier, between 0 and 1.
    """

    samples: int
    floor: float = 0.0

    def __post_init__(self) -> None:
        positive_int("samples", self.samples)
        number("floor", self.floor, 0, 1)

    def __call__(self, samples: int) -> float:
        progress = min(samples / self.samples, 1.0)
        return self.floor + (1 - self.floor) * (1 + math.cos(math.pi * progress)) / 2


def resolve_schedule(schedule: Schedule | None) -> Schedule:
    """Return the learning rate schedule, which is constant by default."""
    if schedule is None:
        return Constant()
    check_schedule(schedule)
    return schedule


def get_multiplier(schedule: Schedule, samples: int) -> float:
    """Return a schedule's learning rate multiplier, and reject one that would cause gradient ascent."""
    multiplier = schedule(samples)
    if multiplier < -1e-12:  # A decay to zero may end a rounding error below it.
        raise SetupError(
            f"schedule({samples}) is {multiplier}, but the learning rate multiplier must be at least 0. "
            "Limit it, as in max(0, 1 - samples / total)."
        )
    return max(multiplier, 0.0)


def check_schedule(schedule: Any) -> None:
    """Check that a schedule is a function from a sample count to a nonnegative learning rate multiplier."""
    check_type("schedule", schedule, Callable, "a function of the number of samples seen, such as rules.Cosine(60_000)")
    number("schedule(0)", schedule(0), low=0)
