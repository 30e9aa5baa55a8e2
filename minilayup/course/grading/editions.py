"""Editions of a lesson. A later edition adds exercises, which must not change the totals of earlier handouts."""

from __future__ import annotations

import json
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from ..bundled import notebook
from ..exercise import Exercise
from ..notebook import code_cells
from .records import GradedNotebook, StudentRecord, get_exercises

# The code cells of the handouts of each release since ce1e980, as {lesson: {cell ID: source}}.
EARLIER_CELLS = Path(__file__).parents[2] / "_compat" / "handout_cells.json"
RELEASED_CELLS = tuple(sorted(EARLIER_CELLS.parent.glob("handout_cells*.json")))


def find_exercises(lesson: str, cells: Sequence[str]) -> dict[str, Exercise]:
    """Return the exercises of the latest edition that a notebook's code cells mention, by ID."""
    exercises = get_exercises(lesson)
    code = "\n".join(cells)
    editions = [
        exercise.edition
        for id, exercise in exercises.items()
        if re.search(rf"""\banswer_{id.replace(".", "_")}\b|["']{re.escape(id)}["']""", code)
    ]
    return {id: exercise for id, exercise in exercises.items() if exercise.edition <= max(editions, default=1)}


def find_original_cells(lesson: str, cells: Sequence[str]) -> dict[str, str]:
    """Return the code cells, by ID, of the handout that a submitted notebook has most cells in common with."""
    current = dict(code_cells(notebook(lesson)))
    earlier: list[dict[str, str]] = [json.loads(file.read_text("utf-8")).get(lesson, {}) for file in RELEASED_CELLS]
    submitted = {cell.strip() for cell in cells}

    def match(handout: dict[str, str]) -> tuple[int, bool]:
        missing = [id for id, text in handout.items() if text.strip() not in submitted]
        # A later handout may only add cells, so one that differs only in the answers wins a tie.
        return len(handout) - len(missing), bool(handout) and all(id.startswith("stub") for id in missing)

    return max(current, *earlier, key=match)


def choose_editions(records: Iterable[StudentRecord]) -> dict[str, int]:
    """Return the edition that most students submitted, for each submitted lesson. The earlier edition wins a tie."""
    counts: defaultdict[str, Counter[int]] = defaultdict(Counter)
    for record in records:
        for lesson, best in record.best.items():
            counts[lesson][best.edition] += 1
    return {lesson: max(sorted(counts[lesson]), key=counts[lesson].__getitem__) for lesson in sorted(counts)}


def apply_editions(record: StudentRecord, editions: Mapping[str, int]) -> StudentRecord:
    """Return a student's record with verdicts for exactly the exercises of the editions that the class uses."""
    return replace(record, books=[_apply_edition(book, editions.get(book.lesson, 1)) for book in record.books])


def _apply_edition(book: GradedNotebook, edition: int) -> GradedNotebook:
    if book.edition == edition:
        return book

    exercises = get_exercises(book.lesson)
    verdicts = {
        id: book.verdicts.get(id, exercise.grade(...))
        for id, exercise in exercises.items()
        if exercise.edition <= edition
    }
    differing = ", ".join(sorted(verdicts.keys() ^ book.verdicts.keys()))
    if book.edition > edition:
        note = f"exercise {differing} does not count, because the handout that most of the class submitted lacks it"
    else:
        note = f"the notebook lacks exercise {differing}, which is part of the handout that most of the class submitted"
    return replace(book, verdicts=verdicts, notes=[*book.notes, note])
