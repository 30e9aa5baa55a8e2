"""Experiments for lesson 03: lost and stale updates when two threads write to a shared counter or tensor."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from ...runtime.results.result import Result
from ...task import Task
from .checking import flatten


class ThreadTiming(NamedTuple):
    """The wall-clock seconds that a group of threads took, and the average number of CPU cores they kept busy."""

    seconds: float
    cores: float


def run_concurrently(body: Callable[[], None], threads: int = 2) -> ThreadTiming:
    """Run ``body`` in several threads that start simultaneously, and time them until all have finished."""
    barrier = threading.Barrier(threads)

    def run() -> None:
        torch.set_num_threads(1)  # Otherwise one thread's operations would use all cores.
        barrier.wait()
        body()

    workers = [threading.Thread(target=run) for _ in range(threads)]
    wall_start = time.perf_counter()
    cpu_start = time.process_time()
    for thread in workers:
        thread.start()

    for thread in workers:
        thread.join()

    seconds = time.perf_counter() - wall_start
    cpu_seconds = time.process_time() - cpu_start
    return ThreadTiming(seconds, cores=cpu_seconds / seconds)


class Counter:
    """An integer that two threads increment without a lock."""

    value = 0


def count_in_line(counter: Counter, times: int) -> None:
    """Increment a counter repeatedly with ``+=``, so that no call separates the read from the store."""
    for _ in range(times):
        counter.value += 1


def successor(number: int) -> int:
    """Return ``number + 1``."""
    return number + 1


def count_with_a_call(counter: Counter, times: int) -> None:
    """Increment a counter repeatedly, with a Python function call between each read and store."""
    for _ in range(times):
        counter.value = successor(counter.value)


def lost_counts(count: Callable[[Counter, int], None], times: int = 300_000) -> float:
    """Return the fraction of increments lost when two threads run ``count(counter, times)`` on one counter."""
    counter = Counter()
    run_concurrently(lambda: count(counter, times))
    return 1 - counter.value / (2 * times)


def add_in_python() -> None:
    """Compute for about 0.1 s in a single call that holds the GIL."""
    sum(range(5_000_000))


def multiply_in_torch() -> None:
    """Compute for about 0.1 s in a single PyTorch call, a matrix multiplication."""
    torch.ones(1000, 1000) @ torch.ones(1000, 1000)


class GilTiming(NamedTuple):
    """The duration of a call and the longest pause of a concurrent Python thread, both in seconds."""

    seconds: float
    pause: float


def beside(work: Callable[[], None]) -> GilTiming:
    """Run ``work`` in one thread while a second thread polls the clock, to measure how long the GIL blocks it."""
    finished = threading.Event()
    duration = 0.0
    longest_pause = 0.0
    roles = ["watch", "work"]

    def body() -> None:
        nonlocal duration, longest_pause
        if roles.pop() == "work":
            time.sleep(0.01)  # Let the other thread start polling.
            start = time.perf_counter()
            work()
            duration = time.perf_counter() - start
            finished.set()
        last = time.perf_counter()
        while not finished.is_set():
            now = time.perf_counter()
            longest_pause = max(longest_pause, now - last)
            last = now

    run_concurrently(body)
    return GilTiming(duration, longest_pause)


class Additions(NamedTuple):
    """Statistics of two threads adding to one tensor without a lock.

    Attributes:
        made: The number of whole-tensor additions by both threads.
        lost: The fraction of element updates that were lost.
        period: The seconds between consecutive additions of one thread.
        cores: The average number of busy CPU cores.
    """

    made: int
    lost: float
    period: float
    cores: float


def lost_additions(size: int, seconds: float) -> Additions:
    """Count lost updates while two threads add ones to a tensor of ``size`` elements for ``seconds`` seconds."""
    shared = torch.zeros(size)
    counts = []

    def add() -> None:
        ones = torch.ones(size)
        count = 0
        end = time.perf_counter() + seconds
        while time.perf_counter() < end:
            for _ in range(10):
                shared.add_(ones)
            count += 10
        counts.append(count)

    timing = run_concurrently(add)
    total = sum(counts)
    lost = 1 - shared.double().mean().item() / total
    return Additions(made=total, lost=lost, period=seconds * 2 / total, cores=timing.cores)


LR = 2.0**-20  # A power of two keeps the weights of a `countable` task exact for up to 2**24 updates.


def countable(task: Task) -> Task:
    """Return a variant of a task whose weights count the updates applied to them.

    The variant does the same computation, but every weight starts at zero and has a gradient of exactly one. After
    training with learning rate `LR`, each weight equals ``-LR`` times the number of updates that reached it.
    """

    def model() -> nn.Module:
        module: nn.Module = task.model()
        for parameter in module.parameters():
            nn.init.zeros_(parameter)
        return module

    def loss(module: nn.Module, batch: Any) -> Tensor:
        total: Tensor = sum(parameter.sum() for parameter in module.parameters())  # type: ignore[assignment]
        return total + 0 * task.loss(module, batch)

    return Task(model, task.train, task.test, loss, name=f"{task.name}, countable")


def lost_updates(run: Result) -> float:
    """Return the fraction of element updates that were lost in a run on a `countable` task."""
    weights = flatten(run.model.parameters()).detach().double()
    return 1 - (weights.mean().item() / -LR) / run.updates


def stale_share(run: Result) -> float:
    """Return the fraction of a run's updates with a staleness of at least 1."""
    staleness = run.staleness()
    return 1 - staleness[0] / sum(staleness.values())
