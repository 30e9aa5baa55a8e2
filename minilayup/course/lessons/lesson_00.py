"""Exercise checks for lesson 00: stragglers and reproducible runs."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

from ... import tasks
from ...experiments import theory
from ...methods import Hogwild
from ...runtime.clocks import VirtualClock
from ...runtime.engines.in_process import Virtual
from ...runtime.results.result import Result
from ..exercise import Asked, Exercise, has_length, has_same_weights
from .checking import Problem, expects, require_function, require_number, simulate

STRAGGLER_PARAMETERS = {
    "workers": Asked("{:g} Hogwild! workers", 8, (3, 5, 6), is_integer=True),  # Not 4: the notebook shows that answer.
    "factor": Asked("{:g} times slower", 4),  # Other factors give nearly the same answers.
}


@cache
def _remaining_throughput(workers: int, factor: float) -> float:
    """Simulate Hogwild! with and without one straggler, and return the percentage of throughput that remains."""
    task = tasks.quadratic()

    def count_samples(slow: dict[int, float]) -> int:
        result = simulate(task, Hogwild(workers), lr=0.01, seconds=120, engine=Virtual(jitter=0), slow=slow)
        return result.samples

    baseline = count_samples(slow={})
    return 100 * count_samples(slow={0: factor}) / baseline


@expects(
    lambda workers, factor: (
        f"the throughput as a percentage of that of {workers:g} equally fast workers, within 2 points"
    )
)
def _check_throughput(answer: Any, workers: float, factor: float) -> str:
    """Check exercise 00.1, in which the student predicts how much throughput Hogwild! keeps with one straggler.

    The answer is a percentage of the throughput without a straggler. It passes within 2 percentage points of a
    simulation in which one of ``workers`` workers is ``factor`` times slower.
    """
    require_number(answer, "Enter one number, such as 50.")

    correct = _remaining_throughput(int(workers), factor)
    if abs(answer - correct) <= 2:
        return f"{answer:g}%"

    if abs(100 * answer - correct) <= 2:
        hint = "That is a fraction. The percentage is 100 times as large."
    elif abs(answer - 100 / factor) < 1:
        hint = "That is the result for synchronous training. Hogwild! is asynchronous, so no worker waits."
    elif abs(answer - 100 * (1 - 1 / workers)) < 0.6:
        hint = "The straggler is not gone: it still processes batches, only at a lower rate."
    elif answer >= 98:
        hint = "The other workers keep their speed, but the straggler itself does less work. How much less?"
    elif answer < correct:
        hint = "Only the straggler slows down. What is its throughput, and what is that of each of the others?"
    else:
        hint = "Add up the relative throughputs of all workers, and divide by the number of workers."
    raise Problem(f"{answer:g}%", hint)


@expects("a reproducible run of Hogwild! with 3 workers on 640 samples, with worker 0 slowed by a factor of 4")
def _check_reproducible(answer: Callable[[], Result]) -> str:
    """Check exercise 00.2, in which the student makes a training run reproducible.

    The answer is a function without arguments that returns a `Result`. It passes if it trains with the requested
    settings and two calls end with bitwise identical weights.
    """
    require_function(answer)

    first = answer()
    if not isinstance(first, Result):
        raise Problem(f"a function that returns {type(first).__name__}", "Return the result of lu.train.")
    if first.unit != VirtualClock.unit:
        raise Problem(
            f"a run on real threads ({first.threads} of them)",
            "The operating system decides the order of updates on real threads. Which engine is deterministic?",
        )
    if first.method != str(Hogwild(3)):
        raise Problem(f"a run of {first.method}", "Check the method and its number of workers.")
    if first.samples != 640:
        raise Problem(f"{first.samples} samples", "Check the samples argument.")
    if first.settings["slow"] != {"0": 4.0}:
        raise Problem(
            f"stragglers: {first.settings['slow'] or 'none'}", "Check the slow argument. Workers are numbered from 0."
        )

    second = answer()
    if not has_same_weights(first.model, second.model):
        seeds = f"{first.settings['seed']} and {second.settings['seed']}"
        raise Problem(
            f"two calls that end with different weights, with seeds {seeds}",
            "The seed determines the initial weights, the batches and the order of events. Is yours constant?",
        )
    return "two calls that end with bitwise identical weights"


@expects("a cluster that keeps under 20% of its throughput if synchronous, and over 95% if asynchronous")
def _check_straggler_design(answer: Any) -> str:
    """Check exercise 00.3, in which the student designs a cluster where waiting for a straggler is costly.

    The answer is (worker count, the straggler's slowdown factor). It passes if the workers keep under 20% of their
    throughput with a barrier and over 95% without one.
    """
    if not has_length(answer, 2):
        raise Problem(f"{answer!r}", "Enter two numbers: (workers, slowdown).")

    workers, factor = answer
    sync, no_sync = theory.straggler_speed(workers, factor)
    yours = f"{workers} workers, slowdown {factor:g}: {sync:.1%} if synchronous, {no_sync:.1%} if asynchronous"
    if sync >= 0.2:
        raise Problem(yours, "Synchronous training runs at the straggler's speed. Make it slower.")
    if no_sync <= 0.95:
        raise Problem(yours, "The straggler is too large a fraction of the cluster. How can you reduce that?")
    return yours


EXERCISES = [
    Exercise(
        "00.1",
        "Asynchronous throughput with a straggler",
        "predict",
        5,
        _check_throughput,
        asked=STRAGGLER_PARAMETERS,
    ),
    Exercise("00.2", "Make a run reproducible", "repair", 15, _check_reproducible),
    Exercise(
        "00.3",
        "Design a cluster that favors asynchronous training",
        "design",
        10,
        _check_straggler_design,
        graded=False,
    ),
]
