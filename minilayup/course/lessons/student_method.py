"""A training method defined by a student's function, and its comparison with synchronous SGD on the virtual clock."""

from __future__ import annotations

import html
import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import matplotlib

from ...methods import Method, SyncSGD
from ...replica import Replica
from ...rules import SGD
from ...run import Run
from ...runtime.engines.in_process import Virtual
from ...runtime.results import plotting
from ...runtime.results.result import Result
from ...threads import Program, ProgramError
from ...train import train
from ..resources import small_task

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
        replicas = [run.replica(i) for i in range(self.workers)]
        return [Program(i, partial(self.work, run, i, replicas)) for i in range(self.workers)]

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
        return train(
            small_task().skewed(0.75),
            method,
            seconds=seconds,
            batch_size=32,
            rule=SGD(lr=0.2),
            seed=seed,
            target=target,
            engine=Virtual(),
            slow={3: slow},
            trace=False,
            progress=False,
            evaluate_every=640,
        )
    except ProgramError as error:
        raise error.__cause__ or error from None  # The original exception points to the student's line.
    finally:
        random.setstate(rng_state)


class AgainstSync:
    """A comparison of a student's method with synchronous SGD.

    In a notebook, it displays the accuracy of each averaged model against virtual time.

    Args:
        work: The student's training loop. See `StudentMethod`.
        slow: The slowdown factor of worker 3.
        seconds: The duration of each run in virtual seconds.
    """

    def __init__(self, work: Work, slow: float = SLOW, seconds: float = SECONDS) -> None:
        self.slow = slow
        self.runs = {
            "my LayUp": train_with_straggler(StudentMethod(work), seconds, slow=slow),
            "sync SGD": train_with_straggler(SyncSGD(4), seconds, slow=slow),
        }

    def __str__(self) -> str:
        summaries = [
            f"{name} {result.score:.0%} after {result.samples:,} samples" for name, result in self.runs.items()
        ]
        seconds = max(result.seconds for result in self.runs.values())
        return f"Worker 3 is {self.slow:g} times slower. After {seconds:.0f} virtual s: {'; '.join(summaries)}."

    def _repr_html_(self) -> str:
        with plotting.DRAW_LOCK, matplotlib.rc_context(plotting.STYLE):
            canvas = plotting.canvas(7.2, 2.6)
            axes = canvas.add_axes((0.08, 0.19, 0.72, 0.76))
            for k, (name, result) in enumerate(self.runs.items()):
                seconds, scores = result.curve("seconds")
                plotting.line(axes, 2 - 2 * k, name).set_data(seconds, [100 * score for score in scores])
                axes.annotate(name, (seconds[-1], 100 * scores[-1]), (6, 0), textcoords="offset points", va="center")
            end = max(result.seconds for result in self.runs.values())
            axes.set(xlabel="virtual s", ylabel="accuracy, %", ylim=(0, 85), xlim=(0, end))
        caption = f"<figcaption>{html.escape(str(self))}</figcaption>"
        return f"<figure>{plotting.render(canvas, str(self), 'Against')}{caption}</figure>"
