"""What the performance figures are made of: pairs timed alternately, their median and bound, tasks, and bare runs."""

from __future__ import annotations

import math
import random
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import torch

from ... import rules
from ...clocks import RealClock
from ...errors import choose
from ...methods import Method
from ...models import cnn, gpt, mlp
from ...plan import Plan
from ...run import Run
from ...runtime.engines.assembly import Assembly
from ...runtime.results.observers import RealObserver, VirtualObserver
from ...tasks import Task, classification_loss, language_model_loss
from ...threads import Clock

LR = 0.01

Timed = Callable[[], float]  # runs a piece of work and returns its seconds


@dataclass(frozen=True)
class Figure:
    """One measured figure.

    Attributes:
        median, spread: of the pairs' ratios; the spread is their interquartile range.
        bound, direction: what the median must keep, "<=" or ">=" it.
    """

    name: str
    what: str
    median: float
    spread: float
    bound: float
    direction: str

    @property
    def met(self) -> bool | None:
        """Whether the median keeps its bound; None if nothing could be measured."""
        if math.isnan(self.median):
            return None
        return self.median <= self.bound if self.direction == "<=" else self.median >= self.bound

    @classmethod
    def of(cls, name: str, what: str, values: list[float], bound: float, direction: str = "<=") -> Figure:
        """The figure that these measurements make."""
        low, median, high = statistics.quantiles(values * 2 if len(values) == 1 else values, n=4, method="inclusive")
        return cls(name, what, median, high - low, bound, choose("direction", direction, ("<=", ">=")))

    @classmethod
    def missing(cls, name: str, why: str) -> Figure:
        """A figure that cannot be measured on this machine."""
        return cls(name, f"not measured: {why}", math.nan, math.nan, math.nan, ">=")


def ratios(ours: Timed, theirs: Timed, pairs: int) -> list[float]:
    """ours / theirs, ``pairs`` times; who goes first changes from pair to pair."""
    ours(), theirs()
    timed = [{side: side() for side in ((ours, theirs), (theirs, ours))[pair % 2]} for pair in range(pairs)]
    return [seconds[ours] / seconds[theirs] for seconds in timed]


def task(model: str, width: int = 256) -> Task:
    """Random rows for the "mlp" (3 hidden layers), the "cnn" or the "gpt" (64 tokens a row)."""
    torch.manual_seed(0)
    if model == "gpt":
        tokens = (torch.randint(256, (256, 65)),)
        return Task(gpt, tokens, tokens, language_model_loss)
    rows = torch.randn(1024, 1, 28, 28), torch.randint(10, (1024,))
    return Task(partial(mlp, width) if model == "mlp" else cnn, rows, rows, classification_loss)


# -- runs of the library without evaluation ----------------------------------------------------------------------------
def make_run(task: Task, method: Method, samples: int, rows: int, clock: Clock, trace: bool = False) -> Run:
    """A run as `minilayup.train.train` makes it, that takes no snapshots."""
    plan = Plan(
        task, method, task.model(), rules.SGD(lr=LR), rules.Constant(), samples, None, None, rows,
        [torch.device("cpu")], seed=0, shuffle=True, slow={}, link=None, trace=trace, every=samples,
        micro_batches=1, layers="module", autocast=None, channels_last=False,
    )  # fmt: skip
    whole = Assembly(plan, clock)
    run, layers = whole.run, len(whole.run.trace.layers)
    around = clock, run.trace, [1.0] * method.threads, whole.evaluator.note
    if isinstance(clock, RealClock):
        run.watched_by(RealObserver(*around))
    else:
        sources = [random.Random(program) for program in range(method.threads)]
        costs = {"forward": [1.0] * layers, "backward": [2.0] * layers}
        run.watched_by(VirtualObserver(*around, costs, 0.1, "batch", sources))
    return run


def go(run: Run, method: Method) -> float:
    """Let the method's programs run to their end; the seconds that took (real ones on both clocks)."""
    programs = method.programs(run)
    for index, program in enumerate(programs):
        program.index = program.seed = index
    began = time.perf_counter()
    run.clock.run(programs)
    return run.clock.ended if isinstance(run.clock, RealClock) else time.perf_counter() - began
