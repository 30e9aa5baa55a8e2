"""Exception types and the argument checks that raise them."""

import difflib
import inspect
import math
import re
import threading
import warnings
from annotationlib import Format
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import wraps
from typing import Any

DIVERGENCE_ADVICE = "Try a smaller learning rate, a warm-up (rules.WarmUp) or clipping (max_layer_grad_norm=)."


class ArgumentError(ValueError):
    """An invalid argument. The message names the argument, its value and the allowed values."""


class UnknownArgument(ArgumentError, TypeError):
    """An unexpected keyword argument. It is also a `TypeError`, which is what Python raises for one."""


class DataError(RuntimeError):
    """A dataset or file that is missing, corrupt or unreachable."""


class Diverged(RuntimeError):
    """The error raised when a loss or a weight becomes NaN or infinite."""


class SetupError(ArgumentError):
    """An invalid argument that only a training thread can detect. Engines raise it without a `ProgramError` wrapper."""


class WorkerLost(RuntimeError):
    """A worker process or node that has exited or hung, and without which training cannot continue."""


def warn(message: str, category: type[Warning] = UserWarning) -> None:
    """Issue a warning that points to the user's call rather than to a line of minilayup."""
    frame = inspect.currentframe()
    level = 1
    while frame is not None and frame.f_globals.get("__name__", "").startswith(("minilayup.", "contextlib")):
        frame = frame.f_back
        level += 1
    warnings.warn(message, category, stacklevel=level)


@contextmanager
def ignore_warnings(message: str = "") -> Iterator[None]:
    """Ignore the calling thread's warnings that start with ``message``.

    ``warnings.catch_warnings`` would hide those of other threads too, and restore their temporary filters on exit.
    """
    threads = {threading.get_ident()}

    class Category(type):
        def __subclasscheck__(cls, subclass: type) -> bool:
            return threading.get_ident() in threads

    entry = ("ignore", re.compile(message), Category("ThreadWarning", (Warning,), {}), None, 0)
    filters: Any = warnings.filters
    filters.insert(0, entry)
    try:
        yield
    finally:
        threads.clear()  # Another thread's catch_warnings may have copied the list.
        if entry in filters:
            filters.remove(entry)


def choose(what: str, given: object, allowed: Iterable[str], other: str = "") -> str:
    """Check that an argument is one of the allowed strings, and return it.

    Args:
        what: Name of the argument.
        given: Value of the argument.
        allowed: The valid strings.
        other: Noun phrase for any other values that the caller accepts, such as "a list of names". The error
            message appends it to the valid strings, after "or".

    Raises:
        ArgumentError: If the value is not allowed. The message suggests the closest match:
            "model='cnm' is not known. Did you mean 'cnn'? Allowed: 'mlp', 'cnn'."
    """
    names = list(allowed)
    if isinstance(given, str) and given in names:
        return given

    options = ", ".join(map(repr, names))
    if other:
        options += f" or {other}"
    raise ArgumentError(f"{what}={given!r} is not known. {_suggest(given, names)}Allowed: {options}.")


def check_type(what: str, given: object, wanted: Any, example: str) -> None:
    """Check the type of an argument.

    Args:
        what: Name of the argument.
        given: Value of the argument.
        wanted: A type or a tuple of types, as for `isinstance`.
        example: Noun phrase that completes the sentence "Pass ...", without a final period:
            "True or False", or "an optimizer, such as rules.SGD(lr=0.05)".

    Raises:
        ArgumentError: If the value has another type: "channels_last=1 has type int. Pass True or False."
    """
    if isinstance(given, wanted):
        return
    problem = "is a class, not an instance" if isinstance(given, type) else f"has type {type(given).__name__}"
    raise ArgumentError(f"{what}={given!r} {problem}. Pass {example}.")


def get_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return a function's signature without evaluating its annotations, which may use undefined names."""
    return inspect.signature(function, annotation_format=Format.STRING)


def answering[**P, R](instead: Mapping[str, str]) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Return a decorator that rejects unexpected keyword arguments with a suggested fix.

    The decorated function raises `UnknownArgument`. The message contains the keyword's hint, or else the closest
    parameter name.

    Args:
        instead: Hints by keyword, for keywords that users are likely to try. Each hint completes the sentence
            "Pass ...", without a final period: ``{"device": "devices=['cuda:0']"}``.
    """

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        parameters = list(get_signature(function).parameters)

        @wraps(function)
        def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
            for name in set(kwargs) - set(parameters):
                if name in instead:
                    raise UnknownArgument(f"{function.__name__} has no argument {name!r}. Pass {instead[name]}.")
                try:
                    choose("argument", name, parameters)
                except ArgumentError as error:
                    raise UnknownArgument(str(error)) from None
            return function(*args, **kwargs)

        return wrapper

    return decorate


def with_defaults[**P, R](
    choose_defaults: Callable[..., Mapping[str, Any]],
) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Return a decorator for keyword arguments whose defaults depend on other arguments.

    Args:
        choose_defaults: Receives the arguments of each call, and returns the defaults that replace the signature's.
    """

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        @wraps(function)
        def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
            return function(*args, **{**choose_defaults(*args, **kwargs), **kwargs})

        return wrapper

    return decorate


def positive_int(what: str, given: object, at_least: int = 1) -> int:
    """Check that an argument is an integer of at least ``at_least``, and return it as an `int`.

    Args:
        what: Name of the argument.
        given: Value of the argument. Any object with ``__index__``, such as a NumPy integer or a one-element
            integer tensor, counts as an integer. Booleans do not.
        at_least: The smallest valid value.

    Raises:
        ArgumentError: If the value is not an integer or is too small.
    """
    try:
        value = None if is_bool(given) else given.__index__()  # type: ignore[attr-defined]
    except AttributeError, TypeError, ValueError:
        value = None

    if value is None or value < at_least:
        raise ArgumentError(f"{what}={given!r} is not allowed: it must be an integer, at least {at_least}.")
    return int(value)


def number(
    what: str,
    given: object,
    low: float = -math.inf,
    high: float = math.inf,
    *,
    open_low: bool = False,
    open_high: bool = False,
) -> float:
    """Check that an argument is a finite number within bounds, and return it as a `float`.

    Args:
        what: Name of the argument.
        given: Value of the argument.
        low: Lower bound.
        high: Upper bound.
        open_low: Whether to exclude ``low`` itself.
        open_high: Whether to exclude ``high`` itself.

    Raises:
        ArgumentError: If the value is out of bounds, NaN, infinite or not a number. Booleans and numeric strings
            do not count as numbers.
    """
    try:
        value = math.nan if is_bool(given) or isinstance(given, (str, bytes)) else float(given)  # type: ignore[arg-type]
    except TypeError, ValueError, OverflowError, RuntimeError:
        value = math.nan

    is_above_low = value > low if open_low else value >= low
    is_below_high = value < high if open_high else value <= high
    if math.isfinite(value) and is_above_low and is_below_high:
        return value

    bounds = []
    if low > -math.inf:
        bounds.append(f"above {low:g}" if open_low else f"at least {low:g}")
    if high < math.inf:
        bounds.append(f"below {high:g}" if open_high else f"at most {high:g}")
    requirement = "a finite number"
    if bounds:
        requirement += ", " + " and ".join(bounds)
    raise ArgumentError(f"{what}={given!r} is not allowed: it must be {requirement}.")


def _suggest(value: object, names: list[str]) -> str:
    """Return "Did you mean ...? " for the name closest to ``value``, or an empty string if none is close."""
    if not isinstance(value, str):
        return ""
    # Ignore case, so that "ResNet18" matches "resnet18".
    by_lowercase = {name.lower(): name for name in names}
    matches = difflib.get_close_matches(value.lower(), by_lowercase, n=1)
    return f"Did you mean {by_lowercase[matches[0]]!r}? " if matches else ""


def is_bool(value: object) -> bool:
    """Return whether a value is a Python, NumPy or PyTorch boolean.

    Booleans convert to numbers, but ``workers=True`` is a mistake rather than a request for one worker.
    """
    return isinstance(value, bool) or "bool" in str(getattr(value, "dtype", ""))


def format_plain_attributes(instance: object) -> str:
    """Format the attributes that are numbers or strings as keyword arguments, to name an object in a message."""
    plain = [f"{name}={value!r}" for name, value in vars(instance).items() if isinstance(value, (int, float, str))]
    return ", ".join(plain)
