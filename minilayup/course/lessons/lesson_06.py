"""Exercise checks for lesson 06: decoupled forward and backward threads."""

import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from statistics import fmean
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ...runtime.scheduling.clocks import VirtualClock
from ..exercise import Asked, Exercise, has_length
from ..figures.forward_backward import VirtualRun, limits, virtual_run
from .checking import (
    Problem,
    expects,
    find_hint,
    in_case,
    is_within,
    require_function,
    require_keys,
    require_numbers,
    run_threads,
)

SEEDS = range(3)


def _simulate(forward: int, backward: int, slack: int, t_f: float, t_b: float) -> list[VirtualRun]:
    """Simulate PD-ASGD's threads once per seed, with forward and backward passes of ``t_f`` and ``t_b`` seconds."""
    return [virtual_run(forward, backward, slack, t_f, t_b, seed) for seed in SEEDS]


# -- 06.1 --------------------------------------------------------------------------------------------------------------
FORWARD = 2
BACKWARD = 3  # The backward threads are the bottleneck.
CORES = 8
FORWARD_MS = 10.0
LAYOUT_PARAMETERS = {
    "backward_ms": Asked("a backward pass {:g} ms", 24, (20, 28, 36)),
    "slack": Asked("slack {:g}", 3, (2, 4, 6), is_integer=True),
    "mb": Asked("keeps {:g} MB", 5, (2, 8, 12)),
}
KEYS = ("batches/s", "in flight", "MB")


@expects("throughput, batches in flight and MB of activations, each within 6% of runs on the virtual clock")
def _check_prediction(answer: Any, backward_ms: float, slack: float, mb: float) -> str:
    """Check exercise 06.1, in which the student predicts the throughput and memory use of PD-ASGD.

    The answer is a dict with the batches per second, the batches in flight and the megabytes of activations. It passes
    if each number is within 6% of the simulated value.
    """
    require_numbers(answer, KEYS, f"Give a dict with a number for each of {', '.join(KEYS)}.")

    t_f = FORWARD_MS / 1000
    t_b = backward_ms / 1000
    runs = _simulate(FORWARD, BACKWARD, int(slack), t_f, t_b)
    in_flight = fmean(run.in_flight for run in runs)
    rate = fmean(run.throughput(CORES) for run in runs)
    correct = {"batches/s": rate, "in flight": in_flight, "MB": mb * in_flight}

    yours = ", ".join(f"{answer[key]:g} {key}" for key in KEYS)
    wrong = [key for key in KEYS if not is_within(answer[key], correct[key], 0.06)]
    if not wrong:
        return yours

    hint = {
        "batches/s": _throughput_hint(answer["batches/s"], t_f, t_b),
        "in flight": _in_flight_hint(answer["in flight"], slack),
        "MB": "Each batch in flight keeps its activations until its backward pass has finished.",
    }[wrong[0]]
    raise Problem(f"{yours}; incorrect: {wrong[0]}", hint)


def _throughput_hint(predicted: float, t_f: float, t_b: float) -> str:
    """Return a hint for an incorrectly predicted throughput."""
    mistakes = [
        (FORWARD / t_f, "That is what the forward threads can do alone. Can the backward threads keep up?"),
        (CORES / (t_f + t_b), "That is the limit of eight cores. Are there enough threads to keep them busy?"),
        (
            (FORWARD + BACKWARD) / (t_f + t_b),
            "That is the throughput of five threads that each run both passes. Here, one group waits for the other.",
        ),
        (1 / (t_f + t_b), "That is the throughput of a single thread that runs both passes."),
    ]
    hint = "How many batches can each thread group finish in 1,000 ms, and which group is the bottleneck?"
    return find_hint(mistakes, lambda wrong: is_within(predicted, wrong, 0.02), hint)


def _in_flight_hint(predicted: float, slack: float) -> str:
    """Return a hint for an incorrectly predicted number of batches in flight."""
    if predicted == FORWARD + BACKWARD:
        return "That is one batch for each thread. Batches that wait in the queue are in flight too."
    if predicted == slack:
        return "That is the slack alone. There is also one view per thread."
    return "Which group is the bottleneck? If batches queue up in front of it, what limits their number?"


# -- 06.2 --------------------------------------------------------------------------------------------------------------
class _Target(NamedTuple):
    """The requirements for a PD-ASGD configuration on one machine in exercise 06.2."""

    cores: int
    min_rate: float  # Batches per second.
    max_staleness: float  # The limit applies to the mean.
    max_views: int


FORWARD_SECONDS = 0.010
BACKWARD_SECONDS = 0.025
TARGETS = {
    "4 cores": _Target(cores=4, min_rate=95.0, max_staleness=3.0, max_views=5),
    "2 cores": _Target(cores=2, min_rate=54.0, max_staleness=2.2, max_views=3),
}


@expects("(F, B, slack) for each machine that meets its limits on throughput, staleness and views")
def _check_layouts(answer: Any) -> str:
    """Check exercise 06.2, in which the student configures PD-ASGD for two machines.

    The answer is a dict from machine name to (forward threads, backward threads, spare `View` objects). It passes if
    each simulated machine meets its throughput, memory and staleness limits in `TARGETS`.
    """
    require_keys(answer, TARGETS, 'Give {"4 cores": (F, B, slack), "2 cores": (F, B, slack)}.')
    summaries = []
    for machine, layout in answer.items():
        summary, hint = _evaluate_layout(machine, layout)
        summaries.append(f"{machine}: {summary}")
        if hint:
            raise Problem("; ".join(summaries), hint)
    return "; ".join(summaries)


def _evaluate_layout(machine: str, layout: Any) -> tuple[str, str]:
    """Simulate a student's PD-ASGD configuration and compare it with the limits for ``machine``.

    Returns:
        A summary of the configuration's performance, and a hint for the student. The hint is empty if the configuration
        meets all limits.
    """
    target = TARGETS[machine]
    is_triple = has_length(layout, 3) and all(type(part) is int for part in layout)
    if not is_triple or min(layout[:2]) < 1 or layout[2] < 0 or sum(layout) > 40:
        return f"{layout!r}", "Give three integers: F ≥ 1, B ≥ 1 and slack ≥ 0, with a sum of at most 40."

    forward, backward, slack = layout
    runs = _simulate(forward, backward, slack, FORWARD_SECONDS, BACKWARD_SECONDS)
    rate = fmean(run.throughput(target.cores) for run in runs)
    tau = fmean(run.staleness for run in runs)
    summary = f"F = {forward}, B = {backward}, {sum(layout)} views, {rate:.0f} batches/s, mean staleness {tau:.1f}"
    if sum(layout) > target.max_views:
        excess = "the slack" if slack else "all of the threads"
        return (
            summary,
            f"There is memory for only F + B + slack = {target.max_views} views. Do you need {excess}?",
        )
    if rate < target.min_rate:
        allowed = limits(forward, backward, FORWARD_SECONDS, BACKWARD_SECONDS, target.cores)
        limit = min(allowed, key=allowed.__getitem__)
        return summary, f"The target is {target.min_rate:g} batches/s. Your bottleneck is {limit}."
    if tau > target.max_staleness:
        return summary, (
            f"The mean staleness must be at most {target.max_staleness:g}. If the backward threads are the bottleneck, "
            "every view is in use. If the forward threads are, the queue stays empty."
        )
    return summary, ""


# -- 06.3 --------------------------------------------------------------------------------------------------------------
REUSE_HINT = "A view holds one batch until its backward pass has ended. How can a pool offer it before that?"


class SiteView:
    """A simulated `View` for exercise 06.3, whose passes take virtual time but compute nothing.

    It holds one batch from the start of the forward pass to the end of the backward pass.
    """

    def __init__(self, site: Site) -> None:
        self._site = site
        self._held = -1

    def forward(self, batch: int) -> Tensor:
        """Simulate a forward pass of one virtual second, and return the batch index in place of a loss."""
        loss = torch.tensor(batch)
        if not torch.is_grad_enabled():  # An evaluation keeps no activations.
            return loss
        if self._held >= 0:
            yours = f"a view received batch {batch} while it still held the activations of batch {self._held}"
            raise Problem(yours, REUSE_HINT)
        self._held = batch
        self._site._views[self._site.clock.program.index].add(self)
        self._site.flying += 1
        self._site.peak = max(self._site.peak, self._site.flying)
        self._site.clock.sleep(1.0)
        return loss

    def backward(self, loss: Tensor) -> None:
        """Simulate a backward pass of two virtual seconds, and release the batch."""
        if self._held != loss:
            raise Problem(f"backward() was called for batch {loss} on a view that does not hold that batch", REUSE_HINT)
        self._site.clock.sleep(2.0)
        self._held = -1
        self._site.flying -= 1
        self._site.done.append(int(loss))


class Site:
    """The simulated training run of exercise 06.3, with forward and backward threads on a virtual clock."""

    forward = 2  # Number of forward threads.
    backward = 2  # Number of backward threads.
    each = 2  # Number of `SiteView` objects per forward thread.
    count = 60  # Number of batches.

    def __init__(self) -> None:
        self.clock = VirtualClock()
        self.queue = self.clock.queue  # As in the core's `Run`.
        self.done: list[int] = []
        self.flying = 0  # Number of batches in flight.
        self.peak = 0
        self._views = defaultdict[int, set[SiteView]](set)  # The views that each forward thread has used.
        self._left = iter(range(self.count))

    def view(self) -> SiteView:
        """Create a `SiteView`: a simulated model that holds the activations of one batch."""
        return SiteView(self)

    def batches(self) -> Iterator[int]:
        """Yield batch indices from an iterator that all threads share."""
        yield from self._left


@expects(
    "all 60 batches trained once, with the views of each forward thread's own pool, at about 1 batch per virtual "
    "second and without a deadlock"
)
def _check_view_pool(answer: Any) -> str:
    """Check exercise 06.3, in which the student connects forward and backward threads with queues.

    The answer is a function that takes a simulated run (`Site`) and returns a list of thread functions. It passes if
    they backpropagate every batch once, at 0.85 or more batches per virtual second, and each forward thread uses only
    the views of its own pool.
    """
    require_function(answer)
    summary = _run_view_pool(answer, Site())

    # The default numbers are all 2, so an answer can confuse them, and the threads run in lockstep, so even a shared
    # pool gives each thread the same views every time.
    site = Site()
    site.forward, site.backward, site.each = 5, 3, 1
    with in_case("with site.forward = 5, site.backward = 3 and site.each = 1"):
        _run_view_pool(answer, site)
    return summary


def _run_view_pool(connect: Callable[[Site], Any], site: Site) -> str:
    """Run a student's threads on one site, raise `Problem` at the first mistake, and otherwise describe the run."""
    bodies = connect(site)
    if not isinstance(bodies, list) or len(bodies) != site.forward + site.backward or not all(map(callable, bodies)):
        raise Problem(f"a function that returns {bodies!r}", "Return a list with one function per thread.")

    until = time.monotonic() + 15.0  # Keeps an infinite loop from hanging the notebook.

    def tick() -> None:
        if time.monotonic() > until:
            raise TimeoutError("the threads did not finish within 15 s, so one of them may loop forever")

    if not run_threads(site.clock, bodies, tick):
        raise Problem(
            f"deadlock after {len(site.done)} of 60 batches: every remaining thread waits on a queue",
            "A forward thread waits while its pool is empty. Follow one view: when does it enter which pool?"
            if len(site.done) < site.count
            else "A loop over a queue ends only if the number of close() calls equals its number of producers.",
        )

    if sorted(site.done) != list(range(site.count)):
        raise Problem(
            f"{len(set(site.done))} of 60 batches were trained",
            "Each batch needs exactly one backward pass. Can a thread end while there is still work for it?",
        )
    views = max(map(len, site._views.values()))
    if views > site.each:
        raise Problem(
            f"one forward thread used {views} different views, and {site.peak} batches were in flight at once",
            "A forward thread's own pool has only site.each views. Where do the others come from?",
        )

    rate = site.count / site.clock.ended
    if rate < 0.85:
        raise Problem(
            f"{rate:.2f} batches per virtual second",
            "A backward pass takes 2 s, so two backward threads can finish 1 batch per second. What keeps them idle?",
        )
    return f"60 batches, at most {site.peak} in flight, {rate:.2f} batches per virtual second"


EXERCISES = [
    Exercise(
        "06.1",
        "Throughput, batches in flight and memory",
        "predict",
        10,
        _check_prediction,
        asked=LAYOUT_PARAMETERS,
        is_plain=True,
    ),
    Exercise("06.2", "Configure two machines", "design", 25, _check_layouts, is_plain=True),
    Exercise("06.3", "Repair a view pool", "repair", 20, _check_view_pool, graded=False),
]
