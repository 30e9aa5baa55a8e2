"""Throughput and staleness of F forward threads and B backward threads that share a pool of `View` objects.

`limits` is a closed form. `virtual_run` simulates PD-ASGD's threads on the virtual clock, without a model.
"""

from bisect import bisect_left, bisect_right
from functools import lru_cache, partial
from random import Random
from statistics import fmean
from typing import NamedTuple

from ...experiments.measure import shares
from ...runtime.scheduling.clocks import VirtualClock
from ...runtime.scheduling.threads import Program
from ...trainer.engines.virtual_observer import draw_jitter, make_jitter_rng

LAYERS = 4  # Layers of the CNN, which a forward pass reads in order.
JITTER = 0.1  # Sigma of the log-normal factor on the duration of each pass.
BATCHES = 150  # Length of a simulation.
WARMUP_BATCHES = 60  # These only fill the pool and are not measured.


def limits(forward: int, backward: int, t_f: float, t_b: float, cores: int) -> dict[str, float]:
    """Return the batches per second that each resource allows if passes have constant durations.

    The minimum is the throughput. The pool is never the bottleneck: a batch holds a `View` for t_f + t_b seconds, and
    with one view per thread, (F + B) / (t_f + t_b) is between F / t_f and B / t_b.

    Args:
        forward: Number of forward threads.
        backward: Number of backward threads.
        t_f: Seconds per forward pass.
        t_b: Seconds per backward pass.
        cores: Number of CPU cores.
    """
    return {
        "the forward threads": forward / t_f,
        "the backward threads": backward / t_b,
        "the cores": cores / (t_f + t_b),
    }


class BatchTimes(NamedTuple):
    """The start and end times of one batch's passes. Its update is applied when the backward pass ends."""

    forward_start: float
    forward_end: float
    backward_start: float
    backward_end: float


class VirtualRun(NamedTuple):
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

    def throughput(self, cores: int) -> float:
        """Return the batches per second on ``cores`` cores, instead of one core per thread.

        While n threads compute on C < n cores, each gets C / n of a core. All slow down equally, so only the duration
        of the run changes.
        """
        return self.rate / sum(share * max(1.0, threads / cores) for threads, share in self.crowd.items())


@lru_cache(maxsize=4096)
def virtual_run(forward: int, backward: int, slack: int, t_f: float, t_b: float, seed: int = 0) -> VirtualRun:
    """Simulate the threads of `minilayup.core.pd_asgd` on the virtual clock, with one core per thread.

    ``slack`` is the number of views beyond one per thread. See `limits` for the other arguments.
    """
    clock = VirtualClock()
    batches = iter(range(BATCHES))
    timings = []
    free = clock.queue()
    ready = clock.queue(producers=forward)
    for view in range(forward + backward + slack):
        free.put(view)

    def run_pass(seconds: float, rng: Random) -> tuple[float, float]:
        start = clock.now()
        clock.sleep(seconds * draw_jitter(rng, JITTER))
        return start, clock.now()

    def run_forward(rng: Random) -> None:
        for _ in batches:
            view = free.get()
            ready.put((view, run_pass(t_f, rng)))
        ready.close()

    def run_backward(rng: Random) -> None:
        for view, (start, end) in ready:
            timings.append(BatchTimes(start, end, *run_pass(t_b, rng)))
            free.put(view)

    bodies = [run_forward] * forward + [run_backward] * backward
    clock.run([Program(i, partial(body, make_jitter_rng(i, seed)), index=i) for i, body in enumerate(bodies)])
    return _measure(timings)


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
        staleness=fmean(staleness),
        crowd=shares(forward + backward, first, last),
    )
