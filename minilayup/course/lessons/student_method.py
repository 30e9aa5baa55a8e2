"""A training method defined by a student's function, and its run with a straggler on the virtual clock."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from ...methods import Method
from ...methods.base import create_programs, create_replicas
from ...runtime.replica import Replica
from ...runtime.results.result import Result
from ...runtime.run import Run
from ...runtime.threads import Program, ProgramError
from ..resources import small_task
from .checking import simulate

WORKERS = 4
SLOW = 4.0  # The slowdown factor of the last worker.
SECONDS = 250.0  # Virtual seconds.

Work = Callable[[Any, int, list[Replica]], None]


@dataclass(frozen=True)
class StudentMethod(Method):
    """A training method in which every worker runs a training loop written by the student.

    Args:
        work: The training loop, called with the run, the worker index and the list of all replicas.
        workers: The number of workers.
    """

    work: Work
    workers: int = WORKERS

    def programs(self, run: Run) -> list[Program]:
        replicas = create_replicas(run, self.workers)
        return create_programs(lambda i: self.work(run, i, replicas), self.workers)

    def __str__(self) -> str:
        return f"{getattr(self.work, '__name__', 'your method')}, {self.workers} workers"


def train_with_straggler(
    method: Method, seconds: float, seed: int = 0, slow: float = SLOW, target: float | None = None
) -> Result:
    """Train a four-worker method on non-IID shards of `small_task`, with worker 3 as a straggler.

    Args:
        method: The training method.
        seconds: The time budget in virtual seconds.
        seed: The random seed.
        slow: The slowdown factor of worker 3.
        target: The test accuracy at which to stop early.
    """
    rng_state = random.getstate()
    random.seed(seed)  # A student's code may draw peers from the global RNG.
    try:
        return simulate(
            small_task().skewed(0.75),
            method,
            lr=0.2,
            seconds=seconds,
            batch_size=32,
            seed=seed,
            target=target,
            slow={3: slow},
            evaluate_every=640,
        )
    except ProgramError as error:
        raise error.__cause__ or error from None  # The original exception points to the student's line.
    finally:
        random.setstate(rng_state)
