"""The plain-text feedback that each student receives."""

import io
import json
import textwrap
import zipfile
from collections.abc import Iterator, Mapping

from ..lesson import LESSONS
from .conditions import remove_advice
from .project import PROJECT, list_parts
from .records import GradedNotebook, StudentRecord, count_max_points, get_exercises

NOT_ATTEMPTED = "– Not attempted."
NO_FILE = "– There was nothing to grade."
OVERRIDDEN = "The instructor has given {0.points:g} of {0.max_points} pt for the reason above"
PROJECT_SUFFIXES = (".zip", ".py", ".md")  # Of the project's files under whose names `wrap_feedback` can return it.


def format_feedback(record: StudentRecord, lessons: Mapping[str, int]) -> str:
    """Format a student's points, the grader's remarks and the verdict on each exercise of ``lessons``."""
    total = f"{record.points(lessons)} of {count_max_points(lessons)} points"
    lines = [f"{record.name}: {'not graded yet' if record.is_pending and not record.best else total}", ""]
    if remarks := [*map(remove_advice, record.remarks), *map(str, record.overrides)]:
        lines += [f"* {remark}" for remark in remarks]
        lines.append("")

    best = record.best
    for lesson in lessons:
        notebook = best.get(lesson)
        is_project = lesson == PROJECT
        title = "The project" if is_project else f"Lesson {lesson}, {LESSONS[lesson].replace('_', ' ')}"
        if notebook is None:
            missing = f"no {'code' if is_project else 'notebook'} to grade"
            lines += [f"{title}: {'not graded yet' if lesson in record.open_lessons else missing}", ""]
            continue

        lines += [f"{title}: {notebook.points} of {count_max_points(lessons, only=lesson)} points", ""]
        untried = NOT_ATTEMPTED if notebook.file else NO_FILE
        lines += _describe_tests(notebook, untried) if is_project else _describe_exercises(notebook, untried)
    return "\n".join(lines)


def _describe_exercises(notebook: GradedNotebook, untried: str) -> Iterator[str]:
    for id, verdict in notebook.verdicts.items():
        exercise = get_exercises(notebook.lesson).get(id)
        if exercise is None:
            yield from (f"{id} (no longer part of the lesson)", str(verdict), "")
        elif verdict.tried or exercise.graded:
            suffix = "" if exercise.graded else " (optional)"
            # A cell that fails never assigns its answer, and leaves a note.
            missing = "– No answer was found. A remark above may say why." if notebook.notes else untried
            outcome = str(verdict) if verdict.tried else missing
            if override := notebook.find_override(id):
                outcome = f"{OVERRIDDEN.format(override)}. The automatic result does not count:\n{outcome}"
            yield from (f"{id} {exercise.title}{suffix}", outcome, "")


def _describe_tests(result: GradedNotebook, untried: str) -> Iterator[str]:
    for part in list_parts():
        verdicts = {id: result.verdicts[id] for id in part.tests if id in result.verdicts}
        yield f"{part.title}: {result.count_points(part.tests)} of {part.points_per_test * len(part.tests)} points"
        for id, verdict in verdicts.items():
            outcome = "✔ Passed." if verdict.passed else str(verdict) if verdict.tried else untried
            if override := result.find_override(id):
                outcome = f"(replaced by the instructor's points for {override.exercise}) {outcome}"
            yield textwrap.indent(f"{part.tests[id]} {outcome}", "  ")
        yield ""


def wrap_feedback(text: str, name: str) -> bytes:
    """Return the feedback as a file that opens under a submitted file's name, which is how Canvas returns it."""
    if name.lower().endswith(".zip"):
        content = io.BytesIO()
        with zipfile.ZipFile(content, "w") as archive:
            archive.writestr("feedback.txt", text)
        return content.getvalue()

    indented = textwrap.indent(text, "    ")  # Markdown then displays students' text verbatim.
    if not name.lower().endswith(".ipynb"):
        return indented.encode()
    cell = {"cell_type": "markdown", "metadata": {}, "source": indented}
    return json.dumps({"cells": [cell], "metadata": {}, "nbformat": 4, "nbformat_minor": 4}).encode()
