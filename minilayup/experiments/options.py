"""The options that `compare` and `sweep` pass on to `train`. Their names and checks come from `train` itself."""

import inspect
import warnings
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from ..errors import ArgumentError, UnknownArgument, choose, ignore_warnings, warn
from ..host.process_state import SharedContext
from ..trainer.torchrun.engine import Torchrun
from ..trainer.train import train
from ..trainer.validation import KEYWORD_HINTS, check_callback
from .comparison import Comparison
from .trials import Trial

SAVE_HINT = "Save a finished run with comparison.results[name][0].save(path), or pass cache= to resume a comparison."
SINGLE_RUN_OPTIONS = {
    "method": "Pass methods=, a list of methods.",
    "seed": "Pass seeds=, the number of seeds or a list of them.",
    "save": SAVE_HINT,
    "resume": SAVE_HINT,
    "save_every": SAVE_HINT,
}


def check_option_names(options: Mapping[str, Any], other_names: Sequence[str]) -> None:
    """Check that `train` has each option, and that it can apply to many runs. ``other_names`` are valid too."""
    names = dict.fromkeys([*other_names, *inspect.signature(train).parameters])
    for name, value in options.items():
        if name in ("save", "save_every") and value is None:
            continue
        if name in SINGLE_RUN_OPTIONS:
            raise UnknownArgument(
                f"{name}={value!r} applies to one run, but a comparison has many. {SINGLE_RUN_OPTIONS[name]}"
            )
        if name not in names and name in KEYWORD_HINTS:
            raise UnknownArgument(f"There is no argument {name!r}. Pass {KEYWORD_HINTS[name]}.")
        try:
            choose("argument", name, [valid for valid in names if valid not in SINGLE_RUN_OPTIONS])
        except ArgumentError as error:
            raise UnknownArgument(str(error)) from None


def has_worker_keys(value: object) -> bool:
    """Return whether a value is a mapping by worker index, and not by method name."""
    return isinstance(value, Mapping) and not any(isinstance(key, str) for key in value)


def select_options(options: Mapping[str, Any], method: str, methods: Collection[str]) -> dict[str, Any]:
    """Return the options of one method. An option given as ``{method name: value}`` applies only to those methods.

    A name may omit the arguments: "DDP" stands for "DDP()" and for "DDP(workers=4)".
    """
    names = dict.fromkeys([*methods, *(name.partition("(")[0] for name in methods)])
    selected = {}
    for option, value in options.items():
        is_by_worker = option == "slow" or (option == "link" and has_worker_keys(value))
        if is_by_worker or not isinstance(value, Mapping):
            selected[option] = value
            continue
        for name in value:
            choose(option, name, names)
        for name in (method.partition("(")[0], method):
            if name in value:
                selected[option] = value[name]
    return selected


class _Accepted(Exception):
    """The signal that a run has passed all checks and is about to train."""


def check_trial(trial: Trial, name: str) -> None:
    """Raise the `ArgumentError` that a trial would raise, prefixed with ``name``, without training.

    The run is ended at its initial evaluation, by which time `train`, the engine and the method have checked it.
    """

    def stop(*_: object) -> bool:
        if isinstance(trial.engine, Torchrun):  # The other ranks would take an exception for a failure.
            return True
        raise _Accepted

    options = dict(trial.options)
    if callable(options.get("watch")):
        del options["watch"]
    try:
        check_callback(options.get("on_evaluation"))
        options["on_evaluation"] = stop
        with suppress(_Accepted):
            train(trial.task, trial.method, progress=False, **options)
    except ArgumentError as error:
        error.args = (f"{name}: {error}",)
        raise


@contextmanager
def keep_finished_runs(result: Any, comparisons: Collection[Comparison], is_stored: bool) -> Iterator[None]:
    """End an experiment normally after Ctrl-C, if an exception would lose its finished runs.

    Args:
        result: The comparison or sweep that is returned. It gets a note.
        comparisons: The comparisons that are being filled.
        is_stored: Whether the caller keeps the runs anyway, through ``into=`` or ``cache=``.
    """
    try:
        yield
    except KeyboardInterrupt:
        if is_stored or not any(comparison.completed for comparison in comparisons):
            raise
        result.notes.append("Interrupted by Ctrl-C. Only the finished runs are included.")
        warn(result.notes[-1])


@contextmanager
def _hide_repeated_warnings() -> Iterator[None]:
    show = warnings.showwarning
    seen = set()

    def show_if_new(message: Warning | str, *args: Any, **kwargs: Any) -> None:
        if str(message) not in seen:
            seen.add(str(message))
            show(message, *args, **kwargs)

    warnings.showwarning = show_if_new
    try:
        yield
    finally:
        warnings.showwarning = show


_HIDE_REPEATED_WARNINGS = SharedContext(_hide_repeated_warnings)


def show_warnings_once() -> SharedContext:
    """Show each distinct warning once, however many runs issue it."""
    return _HIDE_REPEATED_WARNINGS


# Hides the warning about skipped gossip in an experiment whose subject is a slow link. It is also a decorator.
expect_skipped_sends = partial(ignore_warnings, "Gossip skipped")
