"""Exercise 07.4: the reader writes what forward and backward threads do, and the library trains with it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ... import rules
from ...experiments.measure import in_flight
from ...methods import PDASGD
from ...run import Run
from ...runtime.engines.in_process import Virtual
from ...threads import Deadlock, Program, ProgramError
from ...train import train
from ..exercise import Verdict
from ..stored import small_task

BATCHES, VIEWS, BETA = 60, 4, 3.0  # the backward threads are the slower ones: what is not bounded piles up
ROWS = 32

HINTS = {  # what a program raised: what that means here, and what to look at
    Deadlock: (
        "every thread waits for another one, and would do so for ever",
        "Who tells the backward threads that no batch will come any more? And does each view come back?",
    ),
    EOFError: (
        "a thread asked a queue that was closed and empty",
        "`for … in ready` ends by itself.",
    ),
    RuntimeError: (
        "a view was given a batch while another one was still in it",
        "A view may go back among the free ones when its backward pass is over.",
    ),
}


class NoPair(TypeError):
    """The reader's function has not returned two functions."""


class Written(PDASGD):
    """One forward thread and two backward threads that do what the reader wrote."""

    answer: Callable[[Run], Any]

    def programs(self, run: Run) -> list[Program]:
        found = self.answer(run)
        if not isinstance(found, (tuple, list)) or len(found) != 2 or not all(map(callable, found)):
            raise NoPair(f"a function that returns {found!r}")
        forward, backward = found
        return [Program(0, forward, "forward"), Program(1, backward, "backward"), Program(2, backward, "backward")]


def written(answer: Any) -> Verdict:
    """A function from a run to what its forward thread and what each of its two backward threads does."""
    asked = f"{BATCHES} batches trained once each, at most {VIEWS} under way, and no thread that waits without need"
    if not callable(answer):
        return Verdict(False, asked, f"{answer!r}, which is no function", "Give the function itself, without ().")
    method = type("Written", (Written,), {"answer": staticmethod(answer)})(1, 2)
    try:
        result = train(
            small_task(), method, samples=BATCHES * ROWS, batch_size=ROWS, rule=rules.SGD(lr=0.05), progress=False,
            engine=Virtual(backward=BETA, jitter=0.0), evaluate_every=10**9,
        )  # fmt: skip
    except NoPair as error:
        return Verdict(False, asked, str(error), "Return the two functions: forward, backward.")
    except ProgramError as error:
        for kind, (what, hint) in HINTS.items():
            if type(error.__cause__) is kind and (kind is not RuntimeError or "twice" in str(error.__cause__)):
                return Verdict(False, asked, what, hint)
        raise
    done = len({event.batch for event in result.trace.events("write")})
    if done == 0:
        hint = "Which thread computes a loss, and which one writes the weights? What travels between them?"
        return Verdict(False, asked, "no batch was written", hint)
    if done < BATCHES:
        return Verdict(False, asked, f"{done} of {BATCHES} batches were written", "Where are the others lost?")
    most = max(in_flight(result.trace, 0.0, result.seconds))
    if most > VIEWS:
        hint = "What makes the forward thread wait when the backward threads cannot follow?"
        return Verdict(False, asked, f"{most} batches were under way at once, and their gradients were as old", hint)
    faster = BATCHES * (1 + BETA) / result.seconds
    if faster < 2.4:
        hint = "All three threads can work at the same time. Who keeps them from it?"
        return Verdict(False, asked, f"three threads are {faster:.1f} times as fast as one", hint)
    return Verdict(
        True, asked, f"at most {most} batches under way; three threads are {faster:.1f} times as fast as one"
    )
