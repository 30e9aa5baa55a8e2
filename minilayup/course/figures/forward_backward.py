"""Throughput and staleness of F forward threads and B backward threads that share a pool of `View` objects.

`ideal` is a closed form. `virtual_run` simulates PD-ASGD's threads on the virtual clock, without a model.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, NamedTuple, cast

from ...errors import number, positive_int
from ...experiments.measure import shares
from ...methods import PDASGD
from ...runtime.run import Run
from ...runtime.scheduling.clocks import VirtualClock
from ...runtime.scheduling.queues import Queue
from ...trainer.results import observers

LAYERS = 4  # Layers of the CNN, which a forward pass reads in order.
JITTER = 0.1  # Sigma of the log-normal factor on the duration of each pass.
BATCHES = 150  # Default length of a simulation.
WARMUP_BATCHES = 60  # These only fill the pool and are not measured.


class Ideal(NamedTuple):
    """The steady state of PD-ASGD when passes have constant durations.

    Attributes:
        rate: Throughput in batches per second.
        limit: The bottleneck: ``"the forward threads"``, ``"the backward threads"`` or ``"the cores"``.
        in_flight: Mean number of batches that have started but whose update has not been applied.
        staleness: Mean staleness in updates.
    """

    rate: float
    limit: str
    in_flight: float
    staleness: float


def limits(forward: int, backward: int, t_f: float, t_b: float, slack: int, cores: int) -> dict[str, float]:
    """Return the batches per second that each resource allows. The minimum is the throughput.

    The arguments are those of `ideal`. A batch holds a core and a `View` for t_f + t_b seconds. The pool is never the
    bottleneck: with one view per thread, (F + B) / (t_f + t_b) is between F / t_f and B / t_b.
    """
    return {
        "the forward threads": forward / t_f,
        "the backward threads": backward / t_b,
        "the cores": cores / (t_f + t_b),
        "the pool": (forward + backward + slack) / (t_f + t_b),
    }


def ideal(forward: int, backward: int, t_f: float, t_b: float, slack: int, cores: int) -> Ideal:
    """Compute the throughput, batches in flight and mean staleness of PD-ASGD with whole-model updates in closed form.

    If the backward threads are slower, every view is in use. If the forward threads are slower, the queue is empty and
    each batch is in flight for t_f + t_b. All batches in flight when a batch reads the weights are applied before it.
    A shortage of cores slows all threads equally, so it changes only the throughput.

    Args:
        forward: Number of forward threads.
        backward: Number of backward threads.
        t_f: Seconds per forward pass.
        t_b: Seconds per backward pass.
        slack: Number of `View` objects (each holds one batch in flight) beyond one per thread.
        cores: Number of CPU cores.
    """
    allowed = limits(forward, backward, t_f, t_b, slack, cores)
    limit = min(allowed, key=lambda part: allowed[part])
    is_pool_full = forward / t_f >= backward / t_b
    in_flight = float(forward + backward + slack) if is_pool_full else forward * (t_f + t_b) / t_f
    return Ideal(allowed[limit], limit, in_flight, in_flight - 1)


class BatchTimes(NamedTuple):
    """The start and end times of one batch's passes. Its update is applied when the backward pass ends."""

    forward_start: float
    forward_end: float
    backward_start: float
    backward_end: float


class SimulatedView:
    """A stand-in for `View` whose passes only advance the virtual clock."""

    def __init__(self, run: SimulatedRun) -> None:
        self.run = run
        self.forward_start = 0.0
        self.forward_end = 0.0

    def forward(self, batch: int) -> None:
        """Advance the clock by the duration of a forward pass."""
        self.forward_start = self.run.clock.now()
        self.run.work("forward")
        self.forward_end = self.run.clock.now()

    def backward(self, loss: None) -> None:
        """Advance the clock by the duration of a backward pass and record the batch's times."""
        backward_start = self.run.clock.now()
        self.run.work("backward")
        self.run.timings.append(BatchTimes(self.forward_start, self.forward_end, backward_start, self.run.clock.now()))


class SimulatedRun:
    """A stand-in for `Run` with the members that PD-ASGD's threads use, but no model or data."""

    write = None

    def __init__(self, seconds: dict[str, float], batches: int, programs: int, seed: int) -> None:
        self.clock = VirtualClock()
        self.timings: list[BatchTimes] = []
        self._seconds = seconds
        self._remaining = iter(range(batches))
        self._rngs = [observers.make_jitter_rng(index, seed) for index in range(programs)]

    def replica(self) -> None:
        """Return None, because the simulation has no weights."""

    def view(self, *args: Any, **kwargs: Any) -> SimulatedView:
        """Create a `SimulatedView`, which holds one batch from its forward pass to its backward pass."""
        return SimulatedView(self)

    def queue(self, producers: int = 1) -> Queue[Any]:
        """Create a queue between the simulated threads."""
        return self.clock.queue(producers)

    def batches(self, worker: int) -> Iterator[int]:
        """Yield batch indices from a counter that all workers share."""
        yield from self._remaining

    def work(self, phase: str) -> None:
        """Advance the clock by the jittered duration of a ``"forward"`` or ``"backward"`` pass."""
        rng = self._rngs[self.clock.program.index]
        self.clock.sleep(self._seconds[phase] * observers.draw_jitter(rng, JITTER))


@dataclass(frozen=True)
class VirtualRun:
    """Steady-state statistics of a PD-ASGD simulation.

    Attributes:
        rate: Batches per virtual second.
        in_flight: Mean number of batches that have started but whose update has not been applied.
        staleness: Mean staleness over batches and layers.
        crowd: For each number of threads, the fraction of time that exactly that many compute at once.
    """

    rate: float
    in_flight: float
    staleness: float
    crowd: dict[int, float]

    def speed(self, cores: int) -> float:
        """Return the speed on ``cores`` cores relative to having one core per thread, from 0 to 1.

        While n threads compute on C < n cores, each gets C / n of a core. All slow down equally, so only the duration
        of the run changes.
        """
        return 1 / sum(share * max(1.0, threads / cores) for threads, share in self.crowd.items())


@lru_cache(maxsize=4096)
def virtual_run(
    forward: int, backward: int, slack: int, t_f: float, t_b: float, seed: int = 0, batches: int = BATCHES
) -> VirtualRun:
    """Simulate PD-ASGD on the virtual clock with one core per thread. See `ideal` for the shared arguments."""
    method = PDASGD(forward, backward, slack, update="block")
    number("t_f", t_f, 0, open_low=True)
    number("t_b", t_b, 0, open_low=True)
    batches = positive_int("batches", batches, at_least=100)

    run = SimulatedRun({"forward": t_f, "backward": t_b}, batches, method.threads, seed)
    programs = method.programs(cast(Run, run))
    for index, program in enumerate(programs):
        program.index = index
    run.clock.run(programs)
    return _measure(run.timings)


def _measure(timings: list[BatchTimes]) -> VirtualRun:
    """Compute steady-state statistics from the end of the warmup to the start of the last forward pass."""
    ends = [batch.backward_end for batch in timings]  # Sorted, because batches are recorded as they finish.
    first = ends[WARMUP_BATCHES - 1]
    last = max(batch.forward_start for batch in timings)
    duration = last - first
    measured = [batch for batch in timings if first < batch.backward_end <= last]

    staleness = []
    for batch in measured:
        for layer in range(LAYERS):
            read_time = batch.forward_start + layer / LAYERS * (batch.forward_end - batch.forward_start)
            staleness.append(bisect_left(ends, batch.backward_end) - bisect_right(ends, read_time))

    forward = [(batch.forward_start, batch.forward_end) for batch in timings]
    backward = [(batch.backward_start, batch.backward_end) for batch in timings]
    in_flight = shares([(batch.forward_start, batch.backward_end) for batch in timings], first, last)
    return VirtualRun(
        rate=len(measured) / duration,
        in_flight=sum(count * share for count, share in in_flight.items()),
        staleness=sum(staleness) / len(staleness),
        crowd=shares(forward + backward, first, last),
    )
