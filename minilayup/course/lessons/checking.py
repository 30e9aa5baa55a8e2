"""Building blocks of the lessons' checks.

A check raises `Problem` at the first mistake, and otherwise returns a description of the correct answer::

    @expects("the number of cores")
    def check_cores(answer):
        require_number(answer, "Give one number, such as 4.")
        if answer != 2:
            raise Problem(f"{answer:g} cores", "Count them again.")
        return "2 cores"
"""

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import wraps
from typing import Any

import torch
from torch import Tensor

from ...errors import ArgumentError, get_signature
from ...experiments.trials import expect_divergence
from ...methods import Method
from ...rules import SGD
from ...runtime.scheduling.clocks import VirtualClock
from ...runtime.scheduling.threads import Deadlock, Program, ProgramError
from ...task import Task
from ...trainer.results.result import Result
from ...trainer.train import train
from ..exercise import Mistake, Verdict, explain_error, has_length, is_number

Check = Callable[..., Verdict]


class Problem(Exception):
    """A mistake in a student's answer. Its arguments are a description and a hint."""


def expects(
    expected: str | Callable[..., str], advice: Mapping[str, str] | None = None
) -> Callable[[Callable[..., str | Verdict]], Check]:
    """Return a decorator that turns a function's `Problem` or returned description into a `Verdict`.

    Any other exception is reported with the student's line. The function may also return a verdict of its own.

    Args:
        expected: A description of a correct answer, or a function from the exercise's parameters to one.
        advice: Hints for other exceptions, by a phrase in their message.
    """

    def decorate(function: Callable[..., str | Verdict]) -> Check:
        @wraps(function)
        def check(answer: Any, *args: float, **kwargs: float) -> Verdict:
            goal = expected(*args, **kwargs) if callable(expected) else expected
            try:
                outcome = function(answer, *args, **kwargs)
            except Problem as problem:
                return Verdict(False, goal, *problem.args)
            except Exception as error:
                if isinstance(error.__cause__, Problem):  # The virtual clock wraps the exceptions of its threads.
                    return Verdict(False, goal, *error.__cause__.args)
                return explain_error(error, advice)
            return Verdict(True, goal, outcome) if isinstance(outcome, str) else outcome

        return check

    return decorate


@contextmanager
def in_case(name: str) -> Iterator[None]:
    """Put the name of a test case before the description of any `Problem` that the block raises."""
    try:
        yield
    except Problem as problem:
        description, hint = problem.args
        raise Problem(f"{name}: {description}", hint) from None


def require_form(answer: Any, has_form: bool, hint: str, kind: str = "") -> None:
    """Raise a `Problem` that quotes an answer, unless the answer has the form that its exercise asks for.

    Args:
        answer: The student's answer.
        has_form: Whether it has the right type, length and range.
        hint: Advice on the form.
        kind: What the answer should be, such as "a number of workers".
    """
    if not has_form:
        raise Problem(f"{answer!r}, which is not {kind}" if kind else repr(answer), hint)


def require_function(answer: Any, hint: str = "Submit the function itself, without ().") -> None:
    """Raise `Problem` unless an answer can be called."""
    require_form(answer, callable(answer), hint, kind="a function")


def require_number(answer: Any, hint: str) -> None:
    """Raise `Problem` unless an answer is an int or a float."""
    require_form(answer, is_number(answer), hint, kind="a number")


def require_method_with_rate(answer: Any, example: str) -> None:
    """Raise `Problem` unless an answer has the form (method, learning rate), as the code in ``example`` does."""
    has_method = has_length(answer, 2) and isinstance(answer[0], Method)
    require_form(answer, has_method, f"Give (method, learning rate), such as {example}.")
    try:
        SGD(answer[1])
    except ArgumentError:  # Its message names the library's argument, which the exercises do not.
        raise Problem(f"the learning rate {answer[1]!r}", "Give a finite number that is not negative.") from None


def is_count(answer: Any) -> bool:
    """Return whether an answer is a positive whole number, such as 3 or 3.0."""
    return is_number(answer) and answer >= 1 and answer % 1 == 0


def require_keys(answer: Any, keys: Collection[str], hint: str) -> None:
    """Raise `Problem` unless an answer is a dict with exactly these keys."""
    if isinstance(answer, dict) and (missing := [repr(key) for key in keys if key not in answer]):
        raise Problem(f"no value for {', '.join(sorted(missing))} in {answer!r}", hint)
    require_form(answer, isinstance(answer, dict) and set(answer) == set(keys), hint)


def require_numbers(answer: Any, keys: Collection[str], hint: str) -> None:
    """Raise `Problem` unless an answer is a dict with exactly these keys and a number for each."""
    require_keys(answer, keys, hint)
    require_form(answer, all(map(is_number, answer.values())), hint)


def reject_mistakes(mistakes: Iterable[Mistake], matches: Callable[[Any], bool], prefix: str = "") -> None:
    """Raise `Problem` for the first known mistake that explains a wrong answer.

    Args:
        mistakes: The known mistakes.
        matches: A function that returns whether the student's answer agrees with that of a mistake.
        prefix: The text to put before the mistake's description.
    """
    for answer, description, hint in mistakes:
        if matches(answer):
            raise Problem(prefix + description, hint)


def find_hint(mistakes: Iterable[tuple[float, str]], matches: Callable[[float], bool], default: str) -> str:
    """Return the hint of the first (wrong number, hint) whose number ``matches`` the student's, or the default."""
    return next((hint for number, hint in mistakes if matches(number)), default)


def accepts_arguments(answer: Any, count: int) -> bool:
    """Return whether an answer can be called with ``count`` arguments."""
    try:
        get_signature(answer).bind(*range(count))
    except TypeError, ValueError:
        return False
    return True


def is_within(value: float, correct: float, fraction: float) -> bool:
    """Return whether a value differs from a finite, correct one by at most this fraction of it."""
    return math.isfinite(correct) and abs(value - correct) <= fraction * abs(correct)


def format_near(value: float, limit: float, digits: int = 0, kind: str = "f") -> str:
    """Format a value with as many decimals as it takes to show on which side of a limit it is.

    Args:
        value: The measured value, such as 0.6195.
        limit: The value that decides the verdict, such as 0.62.
        digits: The smallest number of decimals.
        kind: The presentation type of `format`: "f", or "%" for a percentage such as "61.95%".
    """
    while (text := f"{value:,.{digits}{kind}}") == f"{limit:,.{digits}{kind}}" and not math.isclose(value, limit):
        digits += 1
    return text


def is_close(first: Tensor, second: Tensor) -> bool:
    """Return whether two tensors are equal except for float32 rounding."""
    return first.shape == second.shape and torch.allclose(first, second, rtol=0, atol=1e-5)


def flatten(tensors: Iterable[Tensor]) -> Tensor:
    """Concatenate tensors of any shapes into a new vector."""
    return torch.cat([tensor.flatten() for tensor in tensors])


def apply_gradients(parameters: Iterable[Tensor], lr: float) -> None:
    """Take an SGD step and free the gradients. The first `torch.optim.SGD` of a process would take seconds."""
    for parameter in parameters:
        if parameter.grad is not None:
            parameter.data.sub_(parameter.grad, alpha=lr)
            parameter.grad = None


def project(vector: Tensor, reference: Tensor) -> float:
    """Return the factor c for which ``c * reference`` is closest to a vector."""
    return float(vector @ reference / (reference @ reference))


def run_threads(
    clock: VirtualClock, bodies: Iterable[Callable[[], None]], tick: Callable[[], None] = lambda: None
) -> bool:
    """Run each function in its own thread on a virtual clock, and return False if the threads deadlock.

    The calling thread runs ``tick`` about ten times per second.

    Raises:
        ProgramError: If a function raises an exception.
    """
    try:
        clock.run([Program(i, body, index=i) for i, body in enumerate(bodies)], tick)
    except ProgramError as error:
        if isinstance(error.__cause__, Deadlock):
            return False
        raise
    return True


@expect_divergence()
def simulate(task: Task, method: Method, lr: float, **options: Any) -> Result:
    """Train with SGD on the virtual clock, by default without tracing or intermediate evaluations.

    The ``options`` are further arguments of `minilayup.train`.
    """
    defaults: dict[str, Any] = {"engine": "virtual", "trace": False, "evaluate_every": 10**9}
    return train(task, method, rule=SGD(lr), progress=False, **defaults | options)
