"""A notebook's file as it comes back: whatever it is called, and however a program or a person has saved it."""

from __future__ import annotations

import json
import re
import warnings
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

import nbformat

from ..lesson import LESSONS
from .text import decoded

LARGEST = 200 * 10**6  # bytes; the pictures of a hundred lessons are smaller


class Unreadable(Exception):
    """A file cannot be graded; the text says why, for the student too."""


@dataclass(frozen=True)
class Notebook:
    """A notebook that can be graded.

    lesson: such as "04".  code: its code cells' texts.  notes: what its student should know.
    """

    file: Path
    lesson: str
    code: list[str]
    notes: list[str] = field(default_factory=list)


def read(file: Path) -> Notebook:
    """Read a notebook.

    Raises: `Unreadable` if it is none, is damaged, or belongs to no lesson.
    """
    if file.stat().st_size > LARGEST:
        raise Unreadable(f"it is larger than {LARGEST // 10**6} MB: clear its outputs and save it again")
    text, lossy = decoded(file.read_bytes())
    notes = ["the file was saved in a Windows code page: some letters are lost"] * lossy
    try:
        json.loads(text)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # about ids, which some programs drop
            cells = nbformat.reads(text, as_version=4).cells
        cells = [(cell.cell_type, cell.source.replace("\r\n", "\n")) for cell in cells]
    except Exception as error:  # whatever a damaged file makes nbformat raise
        raise Unreadable(_why(text, error)) from None
    code = [source for kind, source in cells if kind == "code"]
    lesson = lesson_of(source for _, source in cells)
    if lesson is None:
        raise Unreadable("it is no notebook of the course: no cell names one of its exercises")
    set_in = Counter(
        name for cell in code for name in set(re.findall(r"^answer_\d\d_\d(?= *=)(?! *= *\.\.\.)", cell, re.M))
    )
    notes += [f"{answer} is set in {count} cells: the last one counts" for answer, count in set_in.items() if count > 1]
    for kind, source in cells:
        if kind != "code":
            lost = re.findall(r"^answer_\d\d_\d(?= *= *[^=\s])", source, re.MULTILINE)
            notes += [f"{answer} stands in a text cell, which does not run: make it a code cell" for answer in lost]
    return Notebook(file, lesson, code, notes)


def lesson_of(cells: Iterable[str]) -> str | None:
    """The lesson whose exercises the cells name most often."""
    named = Counter(number for cell in cells for number in re.findall(r"answer_(\d\d)_\d", cell) if number in LESSONS)
    return named.most_common(1)[0][0] if named else None


def _why(text: str, error: Exception) -> str:
    """What is wrong with a file that is no notebook, in words."""
    if not text.strip():
        return "it is empty"
    marker = re.search(r"^<{7} ", text, re.MULTILINE)
    if marker:
        line = text.count("\n", 0, marker.start()) + 1
        return f"line {line} is a mark of Git's, <<<<<<<: two versions were not merged yet"
    if isinstance(error, json.JSONDecodeError):
        if text[error.pos :].strip() == "" or error.msg.startswith("Unterminated"):
            return "it ends in the middle: it was not uploaded, or not saved, to its end"
        return f"it is damaged in line {error.lineno} ({error.msg})"
    return f"it is no notebook ({type(error).__name__}: {error})"[:300]
