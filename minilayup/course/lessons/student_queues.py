"""The check for exercise 07.4, in which the student implements the forward and backward threads of PD-ASGD."""

import traceback
from collections.abc import Callable
from typing import Any

from ...core import hooks
from ...experiments.measure import in_flight
from ...methods import PDASGD
from ...runtime.run import Run
from ...runtime.scheduling.threads import Deadlock, Program, ProgramError
from ...trainer.engines.in_process import Virtual
from ..exercise import has_length
from ..resources import small_task
from .checking import Problem, expects, require_function, simulate

BATCHES = 60
BATCH_SIZE = 32
MAX_IN_FLIGHT = 4
BETA = 3.0  # Backward time over forward time. The backward threads are the bottleneck, so an unbounded queue grows.


def _create_method(answer: Callable[[Run], Any]) -> PDASGD:
    """Return a PD-ASGD variant whose forward thread and two backward threads run a student's functions."""

    class StudentPDASGD(PDASGD):
        def programs(self, run: Run) -> list[Program]:
            bodies = answer(run)
            if not has_length(bodies, 2) or not all(map(callable, bodies)):
                raise Problem(f"a function that returns {bodies!r}", "Return the two functions: forward, backward.")
            forward, backward = bodies
            return [Program(0, forward, "forward"), Program(1, backward, "backward"), Program(2, backward, "backward")]

    return StudentPDASGD(forward=1, backward=2)


def _diagnose_error(error: BaseException | None) -> None:
    """Raise `Problem` if an exception in a student's thread indicates a known mistake."""
    if isinstance(error, Deadlock):
        raise Problem(
            "deadlock: every remaining thread is waiting on a queue",
            "A loop over `ready` waits until the queue is closed, and free.get() waits until a view is returned.",
        )
    if isinstance(error, EOFError):
        raise Problem("a thread called get() on a closed, empty queue", "Use `for … in ready`, which ends by itself.")

    # The gradient hooks raise when a layer receives gradients twice, which happens if two batches share a view.
    if isinstance(error, RuntimeError) and traceback.extract_tb(error.__traceback__)[-1].filename == hooks.__file__:
        raise Problem(
            "a view received a new batch while its previous batch was still in flight",
            "Return a view to `free` only after its backward pass has finished.",
        )


@expects(f"{BATCHES} batches trained once each, at most {MAX_IN_FLIGHT} in flight, and three busy threads")
def check_queues(answer: Any) -> str:
    """Check exercise 07.4, in which the student implements the forward and backward threads of PD-ASGD.

    The answer is a function that takes a `Run` and returns the thread functions (forward, backward). It passes if each
    thread runs only its kind of pass, each batch is trained once, at most `MAX_IN_FLIGHT` are in flight, and three
    threads have 2.4 times the throughput of one.
    """
    require_function(answer)

    try:
        result = simulate(
            small_task(),
            _create_method(answer),
            lr=0.05,
            samples=BATCHES * BATCH_SIZE,
            batch_size=BATCH_SIZE,
            engine=Virtual(backward=BETA, jitter=0.0),
            trace=True,
        )
    except ProgramError as error:
        _diagnose_error(error.__cause__)
        raise

    kinds = {(event.kind, event.program == 0) for event in result.trace.events()}
    if kinds & {("forward", False), ("backward", True)}:
        hint = "Only the forward thread may call view.forward, and only the backward threads view.backward."
        raise Problem("a pass ran in the wrong kind of thread", hint)

    trained = [event.batch for event in result.trace.events("write") if event.layer == 0]
    if sorted(trained) != list(range(BATCHES)):
        hint = "Each batch needs exactly one call of view.forward and one of view.backward."
        raise Problem(f"{len(set(trained))} of {BATCHES} batches were trained, in {len(trained)} backward passes", hint)

    peak = max(in_flight(result.trace, 0.0, result.seconds))
    if peak > MAX_IN_FLIGHT:
        hint = "Each batch in flight has a view, so the four views that start in `free` must be the only ones."
        raise Problem(f"{peak} batches were in flight at once", hint)

    gain = BATCHES * (1 + BETA) / result.seconds
    if gain < 2.4:
        hint = "The threads wait too often. With four views, all three can compute at the same time."
        raise Problem(f"three threads have {gain:.1f} times the throughput of one", hint)
    return f"at most {peak} batches in flight; three threads have {gain:.1f} times the throughput of one"
