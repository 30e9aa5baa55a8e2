"""Benchmark utilities: paired timing, result summaries, synthetic tasks and runs without evaluation."""

import math
import random
import statistics
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from operator import truediv
from typing import Any, Literal

import torch
from torch import nn

from ... import rules
from ...methods import Method
from ...models import cnn, gpt, mlp
from ...runtime.run import Run
from ...runtime.scheduling.clocks import RealClock
from ...runtime.scheduling.threads import Clock, Program
from ...tasks import Task, classification_loss, language_model_loss
from ...trainer.config.plan import Plan
from ...trainer.engines.assembly import Assembly
from ...trainer.engines.virtual_observer import VirtualObserver
from ...trainer.results.observers import RealObserver
from ...trainer.results.result import Result
from ...trainer.train import train

LR = 0.01
BATCH_SIZES = {"mlp": 64, "cnn": 64, "gpt": 8}

Direction = Literal["<=", ">="]
Timed = Callable[[], float]  # Runs a workload and returns its duration in seconds.


@dataclass(frozen=True)
class BenchmarkResult:
    """The result of one benchmark, with the bound that it should meet.

    Attributes:
        what: Description of the measured quantity.
        median: Median of the measurements, which are usually ratios of paired timings.
        spread: Interquartile range of the measurements.
        bound: Limit for the median, or infinity if there is none.
        direction: "<=" for an upper bound or ">=" for a lower bound.
    """

    what: str
    median: float
    spread: float
    bound: float
    direction: Direction

    @property
    def met(self) -> bool | None:
        """Whether the median measurement is within ``bound``, or None if the benchmark could not run."""
        if math.isnan(self.median):
            return None
        return self.median <= self.bound if self.direction == "<=" else self.median >= self.bound

    @classmethod
    def of(cls, what: str, values: list[float], bound: float, direction: Direction = "<=") -> BenchmarkResult:
        """Summarize measurements by their median and interquartile range."""
        if len(values) == 1:
            values = values * 2  # `quantiles` needs at least two values.
        low, median, high = statistics.quantiles(values, n=4, method="inclusive")
        return cls(what, median=median, spread=high - low, bound=bound, direction=direction)


class Unavailable(RuntimeError):
    """The error raised when a benchmark cannot run on this machine."""


def alternate[T](workloads: Sequence[Callable[[], T]], rounds: int) -> list[list[T]]:
    """Call each workload once per round, and return the measurements, indexed [workload][round].

    Each round reverses the order of the previous one, so that a change in machine load affects all workloads alike.
    """
    measurements: list[list[T]] = [[] for _ in workloads]
    order = list(zip(workloads, measurements))
    for _ in range(rounds):
        for workload, values in order:
            values.append(workload())
        order.reverse()
    return measurements


def divide(numerators: Iterable[float], denominators: Iterable[float]) -> list[float]:
    """Return the ratio of each pair of measurements."""
    return list(map(truediv, numerators, denominators))


def ratios(ours: Timed, theirs: Timed, pairs: int) -> list[float]:
    """Time two workloads ``pairs`` times and return the duration ratio ``ours / theirs`` of each pair.

    Both workloads first run once to warm up. Their order alternates between pairs.
    """
    ours()
    theirs()
    return divide(*alternate([ours, theirs], pairs))


def time_steps[T](step: Callable[[T], object], batches: Iterable[T]) -> float:
    """Call ``step`` on each batch and return the calling thread's CPU time in seconds."""
    start = time.thread_time()
    for batch in batches:
        step(batch)
    return time.thread_time() - start


def take_plain_step(task: Task, model: nn.Module, optimizer: torch.optim.Optimizer, batch: Any) -> None:
    """Train on one batch as a standard PyTorch loop does."""
    optimizer.zero_grad()
    task.loss(model, batch).backward()
    optimizer.step()


def train_steps(task: Task, method: Method, steps: int, batch_size: int, **options: Any) -> Result:
    """Call `train` for ``steps`` batches in all, without progress output or intermediate evaluations."""
    return train(
        task, method, samples=steps * batch_size, batch_size=batch_size, evaluate_every=10**9, progress=False, **options
    )


def run_in_thread[T](measure: Callable[[Clock], T]) -> T:
    """Call ``measure(clock)`` in a thread of a new `RealClock`, which limits PyTorch to one intra-op thread."""
    clock = RealClock()
    results: list[T] = []
    clock.run([Program(0, lambda: results.append(measure(clock)))])
    return results[0]


def describe_workers(slow: float) -> str:
    """Describe two worker processes, one of which is slowed down by the factor ``slow``."""
    return "2 processes" if slow == 1 else f"2 processes, one {slow:g}x straggler"


def make_image_task(model: Callable[[], nn.Module], samples: int, test_samples: int, side: int = 28) -> Task:
    """Create a task with random images of ``side`` × ``side`` pixels. The first samples are also the test set."""
    torch.manual_seed(0)
    images = torch.randn(samples, 1, side, side)
    labels = torch.randint(10, (samples,))
    return Task(model, (images, labels), (images[:test_samples], labels[:test_samples]), classification_loss)


def make_task(model: str, width: int = 256) -> Task:
    """Create a task with random data for "mlp" (3 hidden layers), "cnn" or "gpt" (64 tokens per sample)."""
    if model != "gpt":
        return make_image_task(partial(mlp, width) if model == "mlp" else cnn, samples=1024, test_samples=1024)
    torch.manual_seed(0)
    tokens = (torch.randint(256, (256, 65)),)
    return Task(gpt, tokens, tokens, language_model_loss)


def make_run(task: Task, method: Method, samples: int, rows: int, clock: Clock, trace: bool = False) -> Run:
    """Build a CPU run as `minilayup.train` does, but without evaluations. ``rows`` is the batch size."""
    plan = Plan(
        task=task,
        method=method,
        model=task.model(),
        rule=rules.SGD(lr=LR),
        schedule=rules.Constant(),
        samples=samples,
        seconds=None,
        target=None,
        batch_size=rows,
        devices=[torch.device("cpu")],
        seed=0,
        shuffle=True,
        slow={},
        link=None,
        trace=trace,
        every=samples,
        micro_batches=1,
        layers="module",
        autocast=None,
        channels_last=False,
    )
    assembly = Assembly(plan, clock)
    run = assembly.run

    slowdowns = [1.0] * method.threads
    on_loss = assembly.evaluator.record_loss
    if isinstance(clock, RealClock):
        run.set_observer(RealObserver(clock, run.trace, slowdowns, on_loss))
    else:
        layers = len(run.trace.layers)
        observer = VirtualObserver(
            clock,
            run.trace,
            slowdowns,
            on_loss,
            costs={"forward": [1.0] * layers, "backward": [2.0] * layers},
            jitter=0.1,
            per="batch",
            randoms=[random.Random(thread) for thread in range(method.threads)],
        )
        run.set_observer(observer)
    return run


def time_run(run: Run, method: Method) -> float:
    """Run the method's threads to completion and return the wall-clock seconds, even on the virtual clock."""
    programs = method.programs(run)
    for index, program in enumerate(programs):
        program.index = index
        program.seed = index

    start = time.perf_counter()
    run.clock.run(programs)
    return run.clock.ended if isinstance(run.clock, RealClock) else time.perf_counter() - start
