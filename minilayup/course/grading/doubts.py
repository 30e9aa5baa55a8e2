"""The decision whether a missing point may be due to the grader's conditions instead of the student's answer."""

import re
import sys

from .conditions import CONDITIONS, LIBRARY_NAME, USE_RELEASE, find_condition
from .editions import find_other_release
from .judge import SHORTAGE_NOTE, Judgment
from .notebook import Notebook
from .records import MISMATCH_NOTE, OPEN_NOTE

ERROR = r"\w*(?:Error|Exception): (.{1,200})"
NEWER_PYTHON = "It may need a newer Python than the grader's {}.{}".format(*sys.version_info)


def list_doubts(notebook: Notebook, judgment: Judgment) -> list[str]:
    """Return a note for each reason to leave a notebook's grade open, or none if the grade is final."""
    has_other_parameters = MISMATCH_NOTE.format(lesson=notebook.lesson) in judgment.notes
    passed = [id for id in judgment.missing if notebook.shows(f"{id} ✔ Passed") and not has_other_parameters]
    doubts = [f"exercise {id} passed in the saved notebook, but not in the grader" for id in passed]
    # An answer that fails just as it did for the student is final, whatever else has happened.
    doubtful = [id for id in judgment.missing if id in passed or not notebook.shows_verdict(id, judgment.verdicts[id])]
    if not doubtful:
        return []

    conditions = dict(CONDITIONS)
    if release := find_other_release(notebook.code):
        conditions = {LIBRARY_NAME: f"{USE_RELEASE} {release}"} | conditions
    if not notebook.python_version:  # Colab records none. These errors are how new syntax and new functions fail.
        conditions["(?:SyntaxError: |AttributeError: |TypeError: .*keyword argument).*"] = NEWER_PYTHON
    elif notebook.python_version > sys.version_info[:2]:
        conditions[ERROR] = NEWER_PYTHON

    unrelated = tuple(SHORTAGE_NOTE.format(id=id) for id in judgment.verdicts if id not in doubtful)
    notes = [note for note in judgment.notes if not note.startswith(unrelated)]
    verdicts = [judgment.verdicts[id] for id in doubtful]
    for text in notes + [f"{verdict.yours}\n{verdict.hint}" for verdict in verdicts]:
        message = re.search(ERROR, text) or re.search("(.{1,200})", text)
        if message and notebook.shows(message[1]) and not passed:
            continue  # The student has seen the same failure.
        if doubt := find_condition(text, conditions):
            doubts.append(doubt)
    return [OPEN_NOTE + doubt for doubt in dict.fromkeys(doubts)]
