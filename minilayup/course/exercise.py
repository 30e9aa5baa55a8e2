"""Exercises, verdicts and helpers for checking a student's answer.

A check is a function that maps an answer to a `Verdict`. It never reads the reference solution, never prints, and never
depends on wall-clock time, the number of cores or exact floating-point values. The checks of lesson 04, for example,
are in ``lessons/lesson_04.py``, and ``lessons/checking.py`` has their building blocks.
"""

import inspect
import math
import os
import sys
import sysconfig
import threading
import traceback
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from decimal import Decimal
from numbers import Rational
from pathlib import Path
from types import CodeType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.distributed import DistError
from torch.multiprocessing.spawn import ProcessException

from ..errors import ArgumentError, choose

# Code in these folders (minilayup, site-packages and the standard library) was not written by the student.
_FOLDERS = (Path(__file__).parents[1], Path(torch.__file__).parents[1], sysconfig.get_path("stdlib"))
LIBRARY_PATHS = (*(f"{folder}{os.sep}" for folder in _FOLDERS), "<frozen ")
MAX_DESCRIPTION_LENGTH = 400  # Characters. The repr of a model can fill a page.
KINDS = ("predict", "repair", "design", "interpret", "write")
EXPECTED_NO_ERROR = "an answer that runs without an error"

# The grader recognizes by these hints that a verdict may be the machine's fault instead of the answer's.
TIMEOUT_HINT = "If the machine is overloaded, run the check again."
CHECK_FAILED_HINT = "The check itself failed on this machine, which says nothing about your answer."
# Other errors inside a check, such as a TypeError, come from the value of the answer.
MACHINE_ERRORS = (OSError, EOFError, MemoryError, ImportError, DistError, ProcessException)
MACHINE_MESSAGES = ("can't start new thread", "can't allocate memory")  # Both are plain RuntimeErrors.


@dataclass(frozen=True)
class Verdict:
    """The result of checking a student's answer.

    Attributes:
        passed: Whether the answer is correct.
        expected: A description of a correct answer that does not give it away.
        yours: A description of the student's answer or its behavior.
        hint: Advice for the next attempt, shown only if the answer failed.
        tried: False if no part of the notebook's stub has been filled in.
    """

    passed: bool
    expected: str
    yours: str
    hint: str = ""
    tried: bool = True

    def __str__(self) -> str:
        yours = self.yours
        if len(yours) > MAX_DESCRIPTION_LENGTH:
            yours = f"{yours[:MAX_DESCRIPTION_LENGTH]} …"

        lines = ["✔ Passed." if self.passed else "✘ Not yet."]
        lines += [f"  expected: {self.expected}", f"  yours:    {yours}"]
        if self.hint and not self.passed:
            lines.append(f"  hint:     {self.hint}")
        return "\n".join(lines)


class Mistake(NamedTuple):
    """A common mistake that a check recognizes.

    Attributes:
        answer: The wrong answer that the mistake leads to.
        description: A description of the mistake, shown in the verdict.
        hint: Advice for a student who made it.
    """

    answer: Any
    description: str
    hint: str


@dataclass(frozen=True)
class Asked:
    """A numeric parameter of an exercise, which an instructor can change.

    Attributes:
        told: A format string for the phrase that states the parameter in the notebook, such as ``"λ = {:g}"``.
        own: The default value, which the bundled notebook uses.
        others: Alternative values for per-student variants. Each must work with every value of the exercise's other
            parameters.
        is_integer: Whether the parameter must be an integer, such as a number of workers.
        maximum: The largest meaningful value.
    """

    told: str
    own: float
    others: tuple[float, ...] = ()
    is_integer: bool = False
    maximum: float = math.inf


@dataclass(frozen=True)
class Exercise:
    """An exercise and the check that grades it.

    Attributes:
        id: The exercise ID, such as "04.2". The notebook assigns the answer to ``answer_04_2``.
        title: A short title.
        kind: The student's task: "predict" a number, "repair" a planted bug, "design" to meet a target, "interpret"
            a run, or "write" a method.
        minutes: The estimated time for a first attempt.
        check: A function from the answer to a `Verdict`. It receives the parameter values as keyword arguments.
        graded: False for an optional exercise.
        asked: The parameters that an instructor can change, by name.
        numbers: Values that override the parameters' defaults, by name.
        edition: The first edition of the lesson that has this exercise. It is not graded in earlier handouts.
        stub: The names in the body of the notebook's function, if the student must write one. An answer with exactly
            these names has not been tried.
        is_plain: Whether the answer is plain data: numbers and strings, or lists, tuples and dicts of them. The check
            then receives nothing else (see `to_plain`), and the grader runs it outside the student's kernel.
    """

    id: str
    title: str
    kind: str
    minutes: int
    check: Callable[..., Verdict]
    graded: bool = True
    asked: Mapping[str, Asked] = field(default_factory=dict)
    numbers: Mapping[str, float] = field(default_factory=dict)
    edition: int = 1
    stub: str = "NotImplementedError"
    is_plain: bool = False

    def __post_init__(self) -> None:
        choose("kind", self.kind, KINDS)
        for name, number in self.numbers.items():
            choose(f"parameter of exercise {self.id}", name, self.asked)
            if not is_number(number):
                raise ArgumentError(f"Exercise {self.id}: {name}={number!r} is not a number. Pass an int or a float.")

    @property
    def asks(self) -> dict[str, float]:
        """The value of each parameter by name, with overrides applied."""
        return {name: self.numbers.get(name, parameter.own) for name, parameter in self.asked.items()}

    def with_numbers(self, numbers: Mapping[str, float]) -> Exercise:
        """Return a copy of the exercise with these parameter values. Omitted parameters use their defaults."""
        return replace(self, numbers=dict(numbers))

    def told(self, text: str) -> str:
        """Return the exercise's notebook text with the default parameter values replaced by the overrides.

        Raises:
            ArgumentError: If the text does not state an overridden parameter.
        """
        for name, number in self.numbers.items():
            parameter = self.asked[name]
            phrase = parameter.told.format(parameter.own)
            if phrase not in text:
                raise ArgumentError(
                    f"The text of exercise {self.id} does not contain {phrase!r}, so {name} cannot be changed. "
                    "Restore that phrase in the notebook."
                )
            text = text.replace(phrase, parameter.told.format(number))
        return text

    def grade(self, answer: Any) -> Verdict:
        """Check an answer. If it raises an exception, report the exception and the student's line in the verdict."""
        answer = to_plain(answer) if self.is_plain else to_builtin(answer)
        untried = Verdict(False, f"an answer to exercise {self.id}, “{self.title}”", "not tried yet", tried=False)
        if inspect.isfunction(answer) and _find_names(answer.__code__) == set(self.stub.split()):
            return untried
        if is_untouched(answer):
            entries = _name_entries(answer, f"answer_{self.id.replace('.', '_')}")
            missing = [name for name, entry in entries if is_untouched(entry)]
            if len(missing) == len(entries):
                return untried
            hint = "Fill in the missing entries. Only a complete answer is checked."
            return Verdict(False, untried.expected, f"no value for {', '.join(missing)}", hint)

        try:
            return self.check(answer, **self.asks)
        except Exception as error:
            return explain_error(error)


def explain_error(error: BaseException, advice: Mapping[str, str] | None = None) -> Verdict:
    """Return a failing verdict that describes an exception and quotes the student's line that led to it, in any thread.

    Args:
        error: The exception.
        advice: Hints by a phrase in the exception's message. The first that matches is shown.
    """
    # An exception in a worker thread reaches the caller as the cause of another exception.
    chain: list[BaseException] = []
    current: BaseException | None = error
    while current is not None and current not in chain:
        chain.append(current)
        current = current.__cause__ or current.__context__

    frames = [(cause, frame) for cause in chain for frame in traceback.extract_tb(cause.__traceback__)]
    student_frames = [(cause, frame) for cause, frame in frames if _is_student_code(frame)]
    cause, frame = (student_frames or frames)[-1]
    description = str(cause) if type(cause) is ArgumentError else f"{type(cause).__name__}: {cause}"

    hints = [hint for phrase, hint in (advice or {}).items() if phrase in description][:1]
    if student_frames:  # A line inside a check would not help the student.
        hints.append(f"It was raised in {_describe_line(frame)}")
    elif isinstance(error, MACHINE_ERRORS) or any(message in description for message in MACHINE_MESSAGES):
        hints = [CHECK_FAILED_HINT]
    return Verdict(False, EXPECTED_NO_ERROR, description.removesuffix(": "), " ".join(hints))


def locate_line(thread: threading.Thread | None = None, *, ignore: tuple[str, ...] = (), quote: str = "") -> str:
    """Find the line of a student's code that a thread is executing or waiting in.

    Args:
        thread: The thread to inspect. Defaults to the calling thread.
        ignore: Prefixes of file names that are not the student's, in addition to `LIBRARY_PATHS`.
        quote: The text to put on both sides of the source code.

    Returns:
        The innermost such line, as in "line 7 of backward: ready.get()", or "" if there is none.
    """
    thread = thread or threading.current_thread()
    # A new thread can reuse the identifier of one that has ended.
    frame = sys._current_frames().get(thread.ident or 0) if thread.is_alive() else None
    while frame is not None and frame.f_code.co_filename.startswith(LIBRARY_PATHS + ignore):
        frame = frame.f_back
    return _describe_line(traceback.extract_stack(frame, limit=1)[0], quote) if frame else ""


def _describe_line(frame: traceback.FrameSummary, quote: str = "") -> str:
    return f"line {frame.lineno} of {frame.name}: {quote}{frame.line or ''}{quote}"


def _is_student_code(frame: traceback.FrameSummary) -> bool:
    is_generated = (frame.filename, frame.name) == ("<string>", "__init__")  # The constructor of a dataclass.
    return not is_generated and not frame.filename.startswith(LIBRARY_PATHS)


def is_untouched(answer: Any) -> bool:
    """Return whether an answer is still a stub: ``...``, None, or a collection that is empty or contains a stub."""
    if isinstance(answer, dict):
        answer = list(answer.values())
    if isinstance(answer, (list, tuple)):
        return not answer or any(map(is_untouched, answer))
    return answer is ... or answer is None


def _find_names(code: CodeType) -> set[str]:
    """Return the variables and attributes that a function and its inner functions mention, except their arguments."""
    # Unlike the source, the names exist without a file. Unlike the bytecode, they include the lines after a `raise`.
    names = {*code.co_names, *code.co_varnames, *code.co_cellvars}.difference(code.co_varnames[: code.co_argcount])
    return names.union(*map(_find_names, filter(inspect.iscode, code.co_consts)))


def _name_entries(answer: Any, name: str) -> list[tuple[str, Any]]:
    """Return the innermost entries of an answer called ``name``, with names such as ``answer_07_2['d']``."""
    if not isinstance(answer, (dict, list, tuple)) or not answer:
        return [(name, answer)]
    items = answer.items() if isinstance(answer, dict) else enumerate(answer)
    return [entry for key, value in items for entry in _name_entries(value, f"{name}[{key!r}]")]


def to_builtin(answer: Any) -> Any:
    """Convert the NumPy, PyTorch, `Fraction` and `Decimal` numbers in an answer to ints and floats, recursively."""
    if isinstance(answer, dict):
        return {to_builtin(key): to_builtin(value) for key, value in answer.items()} if type(answer) is dict else answer
    if type(answer) in (list, tuple):
        return type(answer)(map(to_builtin, answer))
    if isinstance(answer, (np.generic, np.ndarray, torch.Tensor)) and answer.ndim < 2:
        return to_builtin(answer.tolist())  # tolist() returns a scalar for a 0-d array.
    if isinstance(answer, Rational) and not isinstance(answer, int):
        return answer.numerator if answer.denominator == 1 else float(answer)
    if isinstance(answer, Decimal):
        return int(answer) if answer == answer.to_integral_value() else float(answer)
    return answer


@dataclass(frozen=True, repr=False)
class Opaque:
    """A stand-in for an object that is not plain data, which a verdict can quote."""

    text: str

    def __repr__(self) -> str:
        return self.text


def to_plain(answer: Any) -> Any:
    """Convert an answer to exactly the built-in types of plain data, and each part that has none to an `Opaque`."""
    answer = to_builtin(answer)
    if answer is ... or answer is None or isinstance(answer, (bool, Opaque)):
        return answer
    if isinstance(answer, dict):
        return {to_plain(key): to_plain(value) for key, value in answer.items()}
    if isinstance(answer, (list, tuple)):
        return (list if isinstance(answer, list) else tuple)(map(to_plain, answer))
    if isinstance(answer, (int, float)):
        return int(answer) if isinstance(answer, int) else float(answer)
    # str() would return the name of a member of an enumeration.
    return str.__str__(answer) if isinstance(answer, str) else Opaque(repr(answer))


def is_number(answer: Any) -> bool:
    """Return whether an answer is an int or a float, but not a bool."""
    return isinstance(answer, (int, float)) and not isinstance(answer, bool)


def has_length(answer: Any, length: int) -> bool:
    """Return whether an answer is a tuple or list of ``length`` items."""
    return isinstance(answer, (tuple, list)) and len(answer) == length


def are_counts(answer: Any, length: int) -> bool:
    """Return whether an answer is a tuple or list of ``length`` positive integers."""
    return has_length(answer, length) and all(type(number) is int and number > 0 for number in answer)


def has_same_weights(model: nn.Module, other: nn.Module, within: float = 0.0) -> bool:
    """Return whether two models of one architecture have equal parameters, up to the absolute tolerance ``within``."""
    pairs = zip(model.parameters(), other.parameters())
    return all(a.shape == b.shape and torch.allclose(a, b, rtol=0, atol=within) for a, b in pairs)
