"""Exercise checks for lesson 00: stragglers and reproducible runs."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

from ... import rules, tasks
from ...clocks import VirtualClock
from ...experiments import theory
from ...methods import Hogwild
from ...runtime.engines.in_process import Virtual
from ...runtime.results.result import Result
from ...train import train
from ..exercise import Asked, Exercise, Verdict, has_same_weights, is_number

STRAGGLER_PARAMETERS = {
    "workers": Asked("{:g} Hogwild! workers", 8, (3, 5, 6)),  # Not 4: the notebook shows that answer.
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
    expected = f"the samples that are still trained, in per cent of {workers:g} equal workers', to the nearest 2"
    if not is_number(answer):
        return Verdict(False, expected, f"{answer!r}, which is no number", "Give one number, such as 50.")

    correct = _remaining_throughput(int(workers), factor)
    if abs(answer - correct) <= 2:
        return Verdict(True, expected, f"{answer:g} %")

    if abs(100 * answer - correct) <= 2:
        hint = "That is the share. In per cent it is 100 times as much."
    elif abs(answer - 100 / factor) < 1:
        hint = "That is what is left when all wait for the slow one. Here nobody waits for anybody."
    elif abs(answer - 100 * (1 - 1 / workers)) < 0.6:
        hint = "The slow worker is not gone: it still does a part of its own share."
    elif answer >= 98:
        hint = "Nobody waits, but the slow worker itself does less. How much less?"
    elif answer < correct:
        hint = "How much of its share does each of the others do? And the slow one?"
    else:
        hint = "All others do their whole share. Add what the slow one does, and divide by the number of workers."
    return Verdict(False, expected, f"{answer:g} %", hint)


def _check_reproducible(answer: Callable[[], Result]) -> Verdict:
    """Check exercise 00.2, in which the student makes a training run reproducible.

    The answer is a function without arguments that returns a `Result`. It passes if it trains with the requested
    settings and two calls end with bitwise identical weights.
    """
    expected = "a run of Hogwild! with 3 workers, worker 0 slowed 4 times, 640 samples, that is the same at each call"
    if not callable(answer):
        return Verdict(False, expected, f"{answer!r}, which cannot be called", "Give the function itself, without ().")

    first = answer()
    if not isinstance(first, Result):
        return Verdict(
            False, expected, f"a function that returns {type(first).__name__}", "Return what lu.train returns."
        )
    if first.unit != VirtualClock.unit:
        return Verdict(
            False,
            expected,
            f"a run on real threads ({first.threads} of them)",
            "Who writes first on real threads is decided by the machine. Which engine decides it by the seed?",
        )
    if first.method != str(Hogwild(3)):
        return Verdict(False, expected, f"a run of {first.method}", "Look at the method, and at its number of workers.")
    if first.samples != 640:
        return Verdict(False, expected, f"{first.samples} samples", "Look at the budget.")
    if first.settings["slow"] != {"0": 4.0}:
        return Verdict(False, expected, f"slowed: {first.settings['slow'] or 'nobody'}", "Workers are counted from 0.")

    second = answer()
    if not has_same_weights(first.model, second.model):
        seeds = f"{first.settings['seed']} and {second.settings['seed']}"
        return Verdict(
            False,
            expected,
            f"two calls that end with different weights (their seeds: {seeds})",
            "The same seed gives the same initial weights, rows and order of events. Where does yours come from?",
        )
    return Verdict(True, expected, "two calls that end with the same bits in every weight")


def _check_straggler_design(answer: Any) -> Verdict:
    """Check exercise 00.3, in which the student designs a cluster where waiting for a straggler is costly.

    The answer is (worker count, the straggler's slowdown factor). It passes if the workers keep under 20% of their
    throughput with a barrier and over 95% without one.
    """
    expected = "workers and a slowness with which waiting leaves less than 20 %, and not waiting more than 95 %"
    if not (isinstance(answer, (tuple, list)) and len(answer) == 2):
        return Verdict(False, expected, f"{answer!r}", "Give two numbers: (workers, times slower).")

    workers, factor = answer
    sync, no_sync = theory.straggler_speed(workers, factor)
    yours = f"{workers} workers, {factor:g} times slower: waiting leaves {sync:.1%}, not waiting {no_sync:.1%}"
    if sync >= 0.2:
        return Verdict(False, expected, yours, "Who waits goes at the slowest one's pace: it has to be slower.")
    if no_sync <= 0.95:
        return Verdict(
            False, expected, yours, "The slow worker's share of all the work is too large. What makes it small?"
        )
    return Verdict(True, expected, yours)


EXERCISES = [
    Exercise(
        "00.1",
        "What one slow worker costs those who do not wait",
        "predict",
        5,
        _check_throughput,
        asked=STRAGGLER_PARAMETERS,
    ),
    Exercise("00.2", "The same bits, twice", "repair", 15, _check_reproducible),
    Exercise(
        "00.3", "The worst straggler that costs nearly nothing", "design", 10, _check_straggler_design, graded=False
    ),
]
