"""The plain-text feedback that each student receives."""

import json
import textwrap
from collections.abc import Mapping

from ..lesson import LESSONS
from .conditions import remove_advice
from .records import StudentRecord, count_max_points, get_exercises


def format_feedback(record: StudentRecord, lessons: Mapping[str, int]) -> str:
    """Format a student's points, the grader's remarks and the verdict on each exercise of ``lessons``."""
    total = f"{record.points(lessons)} of {count_max_points(lessons)} points"
    lines = [f"{record.name}: {'not graded yet' if record.is_pending and not record.best else total}", ""]
    if record.remarks:
        lines += [f"* {remove_advice(remark)}" for remark in record.remarks]
        lines.append("")

    best = record.best
    for lesson in lessons:
        notebook = best.get(lesson)
        title = f"Lesson {lesson}, {LESSONS[lesson].replace('_', ' ')}"
        if notebook is None:
            lines += [f"{title}: {'not graded yet' if lesson in record.open_lessons else 'no notebook to grade'}", ""]
            continue

        lines += [f"{title}: {notebook.points} of {count_max_points(lessons, only=lesson)} points", ""]
        for id, verdict in notebook.verdicts.items():
            exercise = get_exercises(lesson).get(id)
            if exercise is None:
                lines += [f"{id} (no longer part of the lesson)", str(verdict), ""]
            elif verdict.tried or exercise.graded:
                suffix = "" if exercise.graded else " (optional)"
                # A cell that fails never assigns its answer, and leaves a note.
                missing = "– No answer was found. A remark above may say why." if notebook.notes else "– Not attempted."
                result = str(verdict) if verdict.tried else missing
                lines += [f"{id} {exercise.title}{suffix}", result, ""]
    return "\n".join(lines)


def format_feedback_notebook(text: str) -> str:
    """Return a notebook that shows the feedback. It is indented, so that Markdown displays students' text verbatim."""
    cell = {"cell_type": "markdown", "metadata": {}, "source": textwrap.indent(text, "    ")}
    return json.dumps({"cells": [cell], "metadata": {}, "nbformat": 4, "nbformat_minor": 4})
