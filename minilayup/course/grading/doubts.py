"""The decision whether a missing point may be due to a limit or a failed statement instead of the student's answer."""

import re
import sys

from ..exercise import CHECK_FAILED_HINT, TIMEOUT_HINT, Verdict
from .conditions import INSTALL, LIMITS, USE_IDLE_MACHINE, USE_RELEASE, find_condition
from .editions import find_other_release
from .judge import UNFINISHED_HINT, Judgment
from .notebook import Notebook
from .records import MISMATCH_NOTE, OPEN_NOTE

RAISED_HINT = "It was raised in"  # From `explain_error`, for an exception in the student's code.
STUB_ERROR = r"NotImplementedError\n|raise NotImplementedError|\bellipsis\b"  # A gap that is yet to be filled in.
LIBRARY_NAME = r"(?=.*'minilayup)(?:ImportError: |ModuleNotFoundError: |module '[\w.]+' has no attribute ).*"
NEWER_PYTHON = "It may need a newer Python than the grader's {}.{}".format(*sys.version_info)


def list_doubts(notebook: Notebook, judgment: Judgment) -> list[str]:
    """Return a note for each reason to leave a notebook's grade open, or none if the grade is final.

    An unfinished stub is no such reason, and neither is a failure that the saved outputs show too.
    """
    has_other_parameters = MISMATCH_NOTE.format(lesson=notebook.lesson) in judgment.notes
    passed = [id for id in judgment.missing if notebook.shows(f"{id} ✔ Passed") and not has_other_parameters]
    doubts = [f"exercise {id} passed in the saved notebook, but not in the grader" for id in passed]
    # An answer that fails just as it did for the student is final, whatever else has happened.
    doubtful = [id for id in judgment.missing if id in passed or not notebook.shows_verdict(id, judgment.verdicts[id])]
    if not doubtful:
        return []

    # These conditions can affect every exercise.
    conditions = dict(LIMITS)
    if release := find_other_release(notebook.code):
        conditions[LIBRARY_NAME] = f"{USE_RELEASE} {release}"
    causes = {match[0]: "" for note in judgment.notes for pattern in conditions if (match := re.search(pattern, note))}
    for id in doubtful:
        causes |= dict.fromkeys(judgment.failures.get(id, []), "")
        verdict = judgment.verdicts[id]
        if TIMEOUT_HINT in verdict.hint or CHECK_FAILED_HINT in verdict.hint:
            causes[verdict.yours] = USE_IDLE_MACHINE
        elif _has_failed(verdict):
            causes[verdict.yours] = ""

    for cause, advice in causes.items():
        line = cause.strip().partition("\n")[0]
        if passed or not notebook.shows(line[:200]):  # Otherwise, the student has seen the same failure.
            explained = ". ".join(filter(None, [line.rstrip("."), advice or _advise(notebook, line)]))
            doubts.append(find_condition(line, conditions) or explained)
    return [OPEN_NOTE + doubt for doubt in dict.fromkeys(doubts)]


def _has_failed(verdict: Verdict) -> bool:
    """Return whether the answer's own code has failed during the check, other than on a stub."""
    is_stub = re.search(STUB_ERROR, f"{verdict.yours}\n{verdict.hint}")
    return verdict.hint == UNFINISHED_HINT or (RAISED_HINT in verdict.hint and not is_stub)


def _advise(notebook: Notebook, error: str) -> str:
    """Return the remedy that an error's type suggests, or ""."""
    if re.search(r"\b(?:Import|ModuleNotFound)Error: ", error):
        return INSTALL
    if notebook.python_version:
        return NEWER_PYTHON if notebook.python_version > sys.version_info[:2] else ""
    # Colab records no version. These errors are how new syntax and new functions fail.
    return NEWER_PYTHON if re.search(r"\b(?:Syntax|Attribute|Type)Error: ", error) else ""
