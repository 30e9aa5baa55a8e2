"""Exercise checks for lesson 00: stragglers and reproducible runs."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

from ... import rules, tasks
from ...experiments import theory
from ...methods import Hogwild
from ...runtime.clocks import VirtualClock
from ...runtime.engines.in_process import Virtual
from ...runtime.results.result import Result
from ...train import train
from ..exercise import Asked, Exercise, Verdict, has_same_weights, is_number

STRAGGLER_PARAMETERS = {
    "workers": Asked("{:g} Hogwild! workers", 8, (3, 5, 6), is_integer=True),  # Not 4: the notebook shows that answer.
    "factor": Asked("{:g} times slower", 4),  # Other factors give nearly the same answers.
}


@cache
def _remaining_throughput(workers: int, factor: float) -> float:
    """Simulate Hogwild! with and without one straggler, and return the percentage of throughput that remains."""
    task = tasks.quadratic()

    def count_samples(slow: dict[int, float]) -> int:
        result = train(
            task,
            Hogwild(workers),
            seconds=120,
            engine=Virtual(jitter=0),
            slow=slow,
            rule=rules.SGD(lr=0.01),
            trace=False,
            progress=False,
            evaluate_every=10**9,
        )
        return result.samples

    baseline = count_samples(slow={})
    return 100 * count_samples(slow={0: factor}) / baseline


def _check_throughput(answer: Any, workers: float, factor: float) -> Verdict:
    """Check exercise 00.1, in which the student predicts how much throughput Hogwild! keeps with one straggler.

    The answer is a percentage of the throughput without a straggler. It passes within 2 percentage points of a
    simulation in which one of ``workers`` workers is ``factor`` times slower.
    """
    expected = f"the throughput as a percentage of that of {workers:g} equally fast workers, within 2 points"
    if not is_number(answer):
        return Verdict(False, expected, f"{answer!r}, which is not a number", "Enter one number, such as 50.")

    correct = _remaining_throughput(int(workers), factor)
    if abs(answer - correct) <= 2:
        return Verdict(True, expected, f"{answer:g}%")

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
    return Verdict(False, expected, f"{answer:g}%", hint)


def _check_reproducible(answer: Callable[[], Result]) -> Verdict:
    """Check exercise 00.2, in which the student makes a training run reproducible.

    The answer is a function without arguments that returns a `Result`. It passes if it trains with the requested
    settings and two calls end with bitwise identical weights.
    """
    expected = "a reproducible run of Hogwild! with 3 workers on 640 samples, with worker 0 slowed by a factor of 4"
    if not callable(answer):
        return Verdict(
            False, expected, f"{answer!r}, which cannot be called", "Submit the function itself, without ()."
        )

    first = answer()
    if not isinstance(first, Result):
        return Verdict(
            False, expected, f"a function that returns {type(first).__name__}", "Return the result of lu.train."
        )
    if first.unit != VirtualClock.unit:
        return Verdict(
            False,
            expected,
            f"a run on real threads ({first.threads} of them)",
            "The operating system decides the order of updates on real threads. Which engine is deterministic?",
        )
    if first.method != str(Hogwild(3)):
        return Verdict(False, expected, f"a run of {first.method}", "Check the method and its number of workers.")
    if first.samples != 640:
        return Verdict(False, expected, f"{first.samples} samples", "Check the samples argument.")
    if first.settings["slow"] != {"0": 4.0}:
        return Verdict(
            False,
            expected,
            f"stragglers: {first.settings['slow'] or 'none'}",
            "Check the slow argument. Workers are numbered from 0.",
        )

    second = answer()
    if not has_same_weights(first.model, second.model):
        seeds = f"{first.settings['seed']} and {second.settings['seed']}"
        return Verdict(
            False,
            expected,
            f"two calls that end with different weights, with seeds {seeds}",
            "The seed determines the initial weights, the batches and the order of events. Is yours constant?",
        )
    return Verdict(True, expected, "two calls that end with bitwise identical weights")


def _check_straggler_design(answer: Any) -> Verdict:
    """Check exercise 00.3, in which the student designs a cluster where waiting for a straggler is costly.

    The answer is (worker count, the straggler's slowdown factor). It passes if the workers keep under 20% of their
    throughput with a barrier and over 95% without one.
    """
    expected = "a cluster that keeps under 20% of its throughput if synchronous, and over 95% if asynchronous"
    if not (isinstance(answer, (tuple, list)) and len(answer) == 2):
        return Verdict(False, expected, f"{answer!r}", "Enter two numbers: (workers, slowdown).")

    workers, factor = answer
    sync, no_sync = theory.straggler_speed(workers, factor)
    yours = f"{workers} workers, slowdown {factor:g}: {sync:.1%} if synchronous, {no_sync:.1%} if asynchronous"
    if sync >= 0.2:
        return Verdict(False, expected, yours, "Synchronous training runs at the straggler's speed. Make it slower.")
    if no_sync <= 0.95:
        return Verdict(
            False, expected, yours, "The straggler is too large a fraction of the cluster. How can you reduce that?"
        )
    return Verdict(True, expected, yours)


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
