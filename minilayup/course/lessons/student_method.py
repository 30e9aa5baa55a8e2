"""A method that the reader writes as one function, and its race against synchronous SGD on the virtual clock."""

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
from ...runtime.results import plotting as picture
from ...runtime.results.result import Result
from ...threads import Program, ProgramError
from ...train import train
from ..stored import small_task

WORKERS, SLOW, SECONDS = 4, 4.0, 250.0  # the last one is slower; virtual seconds

Work = Callable[[Any, int, list[Replica]], None]


@dataclass(frozen=True)
class Own(Method):
    """A method of which one function says what a worker does, from its first batch to its last.

    Args:
        work: called with the run, the worker's number and all replicas.
    """

    work: Work
    workers: int = WORKERS

    def programs(self, run: Run) -> list[Program]:
        replicas = [run.replica(i) for i in range(self.workers)]
        return [Program(i, partial(self.work, run, i, replicas)) for i in range(self.workers)]

    def __str__(self) -> str:
        return f"{getattr(self.work, '__name__', 'your method')}, {self.workers} workers"


def run(method: Method, seconds: float, seed: int = 0, slow: float = SLOW, target: float | None = None) -> Result:
    """Four workers with skewed shares of the data, worker 3 slower, for so many virtual seconds or until the target."""
    before = random.getstate()
    random.seed(seed)  # a reader may draw peers from here
    try:
        return train(
            small_task().skewed(0.75), method, seconds=seconds, batch_size=32, rule=SGD(lr=0.2), seed=seed,
            target=target, engine=Virtual(), slow={3: slow}, trace=False, progress=False, evaluate_every=640,
        )  # fmt: skip
    except ProgramError as error:
        raise error.__cause__ or error from None  # which names the reader's own line
    finally:
        random.setstate(before)


class AgainstSync:
    """The reader's method and synchronous SGD side by side: accuracy of the mean model over the virtual time.

    Args:
        work: the reader's function.
        slow: how many times slower worker 3 is.
    """

    def __init__(self, work: Work, slow: float = SLOW, seconds: float = SECONDS) -> None:
        self.slow = slow
        self.runs = {"my LayUp": run(Own(work), seconds, slow=slow), "sync SGD": run(SyncSGD(4), seconds, slow=slow)}

    def __str__(self) -> str:
        ends = [f"{name} {own.score:.0%} after {own.samples:,} samples" for name, own in self.runs.items()]
        seconds = max(own.seconds for own in self.runs.values())
        return f"Worker 3 is {self.slow:g} times slower. After {seconds:.0f} virtual s: {'; '.join(ends)}."

    def _repr_html_(self) -> str:
        with picture.DRAWING, matplotlib.rc_context(picture.STYLE):
            canvas = picture.canvas(7.2, 2.6)
            axes = canvas.add_axes((0.08, 0.19, 0.72, 0.76))
            for k, (name, own) in enumerate(self.runs.items()):
                seconds, scores = own.curve("seconds")
                picture.line(axes, 2 - 2 * k, name).set_data(seconds, [100 * score for score in scores])
                axes.annotate(name, (seconds[-1], 100 * scores[-1]), (6, 0), textcoords="offset points", va="center")
            end = max(own.seconds for own in self.runs.values())
            axes.set(xlabel="virtual s", ylabel="accuracy, %", ylim=(0, 85), xlim=(0, end))
        said = f"<figcaption>{html.escape(str(self))}</figcaption>"
        return f"<figure>{picture.render(canvas, str(self), 'Against')}{said}</figure>"
