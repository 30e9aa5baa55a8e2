"""Exercise checks for lesson 00: stragglers and reproducible runs."""

import itertools
import math
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from ... import theory
from ...host.process_state import seeded
from ...methods import Hogwild
from ...runtime.scheduling.clocks import VirtualClock
from ...trainer.results.result import Result
from ..exercise import LIBRARY_PATHS, Asked, Exercise, has_length, has_same_weights, is_number
from .checking import Problem, expects, format_near, is_count, require_form, require_function, require_number

STRAGGLER_PARAMETERS = {
    "workers": Asked("{:g} Hogwild! workers", 8, (3, 5, 6), is_integer=True),  # Not 4: the notebook shows that answer.
    "factor": Asked("{:g} times slower", 4),  # Other factors give nearly the same answers.
}
CLOCKS = ("time", "monotonic", "perf_counter", "process_time")  # Each also has a version that ends in "_ns".
TICK_NS = 93_784_123_456_789  # A step that changes every unit, from nanoseconds to days.
RANDOM_SEED = 6  # The first two random integers differ with this seed, even from a range as small as 2.


@expects(
    lambda workers, factor: (
        f"the throughput as a percentage of that of {workers:g} equally fast workers, within 0.5 points"
    )
)
def _check_throughput(answer: Any, workers: float, factor: float) -> str:
    """Check exercise 00.1, in which the student predicts how much throughput Hogwild! keeps with one straggler.

    The answer is a percentage of the throughput without a straggler. It passes within 0.5 percentage points of the
    throughput that remains if one of ``workers`` workers is ``factor`` times slower.
    """
    require_number(answer, "Enter one number, such as 50.")

    correct = 100 * theory.straggler_speed(int(workers), factor)[1]
    if abs(answer - correct) <= 0.5:  # With one more worker than eight, the result is 1.04 points higher.
        return f"{answer:g}%"

    if abs(100 * answer - correct) <= 2:
        hint = "That is a fraction. The percentage is 100 times as large."
    elif abs(answer - 100 / factor) < 1:
        hint = "That is the result for synchronous training. Hogwild! is asynchronous, so no worker waits."
    elif abs(answer - 100 * (1 - 1 / workers)) < 0.6:
        hint = "The straggler is not gone: it still processes batches, only at a lower rate."
    elif 98 <= answer <= 100:
        hint = "The other workers keep their speed, but the straggler itself does less work. How much less?"
    else:
        hint = "What is the straggler's throughput, that of each of the others, and the total without a straggler?"
    raise Problem(f"{answer:g}%", hint)


@contextmanager
def _replace_clocks(answer: Callable[[], Result]) -> Iterator[None]:
    """Give the student's code a clock that advances by `TICK_NS` at each reading.

    On a real clock, two seeds can be equal: ``time.time_ns() % 1000`` is always 0 if the clock counts microseconds.
    """
    caller = threading.get_ident()
    readings = itertools.count(TICK_NS, TICK_NS)
    clocks = [getattr(time, name + unit) for name in CLOCKS for unit in ("", "_ns")]

    def read(clock: Callable[[], float]) -> float:
        if threading.get_ident() != caller or sys._getframe(1).f_code.co_filename.startswith(LIBRARY_PATHS):
            return clock()
        return next(readings) if isinstance(clock(), int) else next(readings) / 1e9

    with ExitStack() as stack:
        # After `from time import time_ns`, the student's globals hold the clock too.
        for namespace in (vars(time), getattr(answer, "__globals__", {})):
            for name, value in list(namespace.items()):
                if any(value is clock for clock in clocks):
                    stack.callback(namespace.update, {name: value})
                    namespace[name] = partial(read, value)
        yield


@expects("a reproducible run of Hogwild! with 3 workers on 640 samples, with worker 0 slowed by a factor of 4")
def _check_reproducible(answer: Callable[[], Result]) -> str:
    """Check exercise 00.2, in which the student makes a training run reproducible.

    The answer is a function without arguments that returns a `Result`. It passes if it trains with the requested
    settings and two calls end with bitwise identical weights.
    """
    if isinstance(answer, Result):  # Its repr lists every setting.
        raise Problem("the result of a run, which is not a function", "Submit the function itself, without ().")
    require_function(answer)

    # With fixed clocks and random generators, a seed that is drawn from them gets the same verdict every time.
    with _replace_clocks(answer), seeded(RANDOM_SEED):
        first = answer()
        _check_settings(first)
        time.sleep(1)  # datetime.now() cannot be replaced, so it must show another second in the next call.
        second = answer()

    if first is second:
        raise Problem("two calls that return the same object", "Each call must train a new model.")
    if not has_same_weights(first.model, second.model):
        seeds = f"{first.settings['seed']} and {second.settings['seed']}"
        raise Problem(
            f"two calls that end with different weights, with seeds {seeds}",
            "Both calls must start from the same model, data and settings. Which value changes between them?",
        )
    return "two calls that end with bitwise identical weights"


def _check_settings(run: Any) -> None:
    """Raise `Problem` unless a run has the settings of exercise 00.2."""
    if not isinstance(run, Result):
        raise Problem(f"a function that returns {type(run).__name__}", "Return the result of lu.train.")
    if run.unit != VirtualClock.unit:
        raise Problem(
            f"a run on real threads ({run.threads} of them)",
            "The operating system decides the order of updates on real threads. Which engine is deterministic?",
        )
    if run.method != str(Hogwild(3)):
        raise Problem(
            f"a run of {run.method} with {run.workers} workers", "Check the method and its number of workers."
        )
    if run.samples != 640:
        raise Problem(f"{run.samples} samples", "The run must end after exactly 640 samples, in whole batches.")

    stragglers = {worker: factor for worker, factor in run.settings["slow"].items() if factor != 1}
    if stragglers != {"0": 4}:
        raise Problem(
            f"slowdown factors by worker: {stragglers or 'none'}",
            "Worker 0 must be the only straggler, and its factor must be 4.",
        )


@expects("a cluster that keeps under 20% of its throughput if synchronous, and over 95% if asynchronous")
def _check_straggler_design(answer: Any) -> str:
    """Check exercise 00.3, in which the student designs a cluster where waiting for a straggler is costly.

    The answer is (worker count, the straggler's slowdown). It passes if the workers keep under 20% of their
    throughput with a barrier and over 95% without one.
    """
    require_form(
        answer,
        has_length(answer, 2) and is_count(answer[0]) and is_number(answer[1]) and 1 <= answer[1] < math.inf,
        "Enter (workers, slowdown), with a positive whole number of workers and a finite slowdown of at least 1.",
    )

    workers, slowdown = answer
    sync, no_sync = theory.straggler_speed(int(workers), slowdown)
    yours = (
        f"{workers:g} workers, slowdown {slowdown:g}: {format_near(sync, 0.2, 1, '%')} if synchronous, "
        f"{format_near(no_sync, 0.95, 1, '%')} if asynchronous"
    )
    if sync >= 0.2:
        raise Problem(yours, "Synchronous training runs at the straggler's speed. Make it slower.")
    if round(no_sync, 12) <= 0.95:  # Exactly 95% can come out as 0.9500000000000001.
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
        is_plain=True,
    ),
    Exercise("00.2", "Make a run reproducible", "repair", 15, _check_reproducible),
    Exercise(
        "00.3",
        "Design a cluster that favors asynchronous training",
        "design",
        10,
        _check_straggler_design,
        graded=False,
        is_plain=True,
    ),
]
