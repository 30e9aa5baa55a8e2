"""What each student reads."""

from __future__ import annotations

from collections.abc import Sequence

from ..lesson import LESSONS, Lesson
from .records import Marks, counted


def letter(marks: Marks, lessons: Sequence[str]) -> str:
    """A student's feedback, as text: points, notes, and for each exercise what its check says."""
    lines = [f"{marks.name}: {marks.points(lessons)} of {sum(len(counted(lesson)) for lesson in lessons)} points", ""]
    lines += [f"* {note}" for note in marks.remarks] + [""] * bool(marks.remarks)
    for lesson in lessons:
        book = marks.best.get(lesson)
        title = f"Lesson {lesson}, {LESSONS[lesson].replace('_', ' ')}"
        if book is None:
            lines += [f"{title}: no notebook", ""]
            continue
        lines += [f"{title}: {book.points} of {len(counted(lesson))}", ""]
        for id, said in book.verdicts.items():
            exercise = Lesson(lesson).exercises[id]
            if said.tried or exercise.graded:
                optional = "" if exercise.graded else " (optional)"
                lines += [f"{id} {exercise.title}{optional}", f"{said if said.tried else '– Not tried.'}", ""]
    return "\n".join(lines)
