"""The check for exercise 07.4, in which the student implements the forward and backward threads of PD-ASGD."""

from __future__ import annotations

import traceback
from collections.abc import Callable
from typing import Any

from ... import hooks, rules
from ...experiments.measure import in_flight
from ...methods import PDASGD
from ...run import Run
from ...runtime.engines.in_process import Virtual
from ...threads import Deadlock, Program, ProgramError
from ...train import train
from ..exercise import Verdict
from ..resources import small_task

BATCHES = 60
BATCH_SIZE = 32
MAX_IN_FLIGHT = 4
BETA = 3.0  # Backward time over forward time. The backward threads are the bottleneck, so an unbounded queue grows.


class InvalidReturn(TypeError):
    """An error raised when a student's function does not return the two functions (forward, backward)."""


class StudentPDASGD(PDASGD):
    """A PD-ASGD variant whose forward thread and two backward threads run a student's functions."""

    answer: Callable[[Run], Any]

    def programs(self, run: Run) -> list[Program]:
        bodies = self.answer(run)
        if not isinstance(bodies, (tuple, list)) or len(bodies) != 2 or not all(map(callable, bodies)):
            raise InvalidReturn(f"a function that returns {bodies!r}")
        forward, backward = bodies
        return [Program(0, forward, "forward"), Program(1, backward, "backward"), Program(2, backward, "backward")]


def _diagnose_error(error: BaseException | None) -> tuple[str, str] | None:
    """Return (description, hint) if an exception in a student's thread indicates a known mistake, or None."""
    if isinstance(error, Deadlock):
        return (
            "every thread waits for another one, and would do so for ever",
            "Who tells the backward threads that no batch will come any more? And does each view come back?",
        )
    if isinstance(error, EOFError):
        return "a thread asked a queue that was closed and empty", "`for … in ready` ends by itself."

    # The gradient hooks raise when a layer receives gradients twice, which happens if two batches share a view.
    if isinstance(error, RuntimeError) and traceback.extract_tb(error.__traceback__)[-1].filename == hooks.__file__:
        return (
            "a view was given a batch while another one was still in it",
            "A view may go back among the free ones when its backward pass is over.",
        )
    return None


def check_queues(answer: Any) -> Verdict:
    """Check exercise 07.4, in which the student implements the forward and backward threads of PD-ASGD.

    The answer is a function that takes a `Run` and returns the thread functions (forward, backward). It passes if all
    batches are trained, at most `MAX_IN_FLIGHT` are in flight, and three threads are at least 2.4 times as fast as one.
    """
    expected = (
        f"{BATCHES} batches trained once each, at most {MAX_IN_FLIGHT} under way, and no thread that waits without need"
    )
    if not callable(answer):
        return Verdict(False, expected, f"{answer!r}, which is no function", "Give the function itself, without ().")

    method = type("StudentPDASGD", (StudentPDASGD,), {"answer": staticmethod(answer)})(forward=1, backward=2)
    try:
        result = train(
            small_task(),
            method,
            samples=BATCHES * BATCH_SIZE,
            batch_size=BATCH_SIZE,
            rule=rules.SGD(lr=0.05),
            progress=False,
            engine=Virtual(backward=BETA, jitter=0.0),
            evaluate_every=10**9,
        )
    except InvalidReturn as error:
        return Verdict(False, expected, str(error), "Return the two functions: forward, backward.")
    except ProgramError as error:
        if problem := _diagnose_error(error.__cause__):
            return Verdict(False, expected, *problem)
        raise

    completed = len({event.batch for event in result.trace.events("write")})
    if completed == 0:
        hint = "Which thread computes a loss, and which one writes the weights? What travels between them?"
        return Verdict(False, expected, "no batch was written", hint)
    if completed < BATCHES:
        return Verdict(False, expected, f"{completed} of {BATCHES} batches were written", "Where are the others lost?")

    peak = max(in_flight(result.trace, 0.0, result.seconds))
    if peak > MAX_IN_FLIGHT:
        hint = "What makes the forward thread wait when the backward threads cannot follow?"
        return Verdict(False, expected, f"{peak} batches were under way at once, and their gradients were as old", hint)

    speedup = BATCHES * (1 + BETA) / result.seconds
    if speedup < 2.4:
        hint = "All three threads can work at the same time. Who keeps them from it?"
        return Verdict(False, expected, f"three threads are {speedup:.1f} times as fast as one", hint)
    return Verdict(
        True, expected, f"at most {peak} batches under way; three threads are {speedup:.1f} times as fast as one"
    )
