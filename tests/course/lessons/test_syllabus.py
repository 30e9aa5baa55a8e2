"""Tests that the syllabi in docs/teaching.md match the notebooks and fit their time limits."""

import json
import re

import pytest

from minilayup.course import notebook
from tests.course.lessons.lessons import NOTEBOOKS, ROOT

HOURS = {"3 hours": 3, "6 hours": 6, "12 hours": 12, "16 hours": 16}
TEACHING = (ROOT / "docs" / "teaching.md").read_text("utf-8")


def read_syllabi() -> dict[str, dict[str, str]]:
    """Parse the syllabus table into {row ID: {column: text}}. "04" is a lesson, and "" the total."""
    lines = re.search(r"^\| lesson \|.*?(?=\n\n)", TEACHING, re.MULTILINE | re.DOTALL)
    assert lines
    columns, _, *rows = ([cell.strip() for cell in line.strip("|").split("|")] for line in lines[0].split("\n"))
    return {(re.match(r"[\d.]*", row[0]) or [""])[0]: dict(zip(columns, row)) for row in rows}


def minutes(text: str) -> int:
    """Parse a table cell as minutes. An empty cell is 0."""
    return int(text or 0)


def read_durations() -> tuple[dict[str, int], dict[str, tuple[bool, int]]]:
    """Return the durations stated in the notebooks: {lesson: minutes} and {exercise: (is graded, minutes)}."""
    reading = {}
    exercises = {}
    for path in NOTEBOOKS:
        cells = json.loads(path.read_text("utf-8"))["cells"]
        match = re.search(r"^(\d+) minutes", notebook.source(cells[0]), re.MULTILINE)
        assert match, f"{path.name} does not state its reading time."
        reading[path.name[:2]] = int(match[1])
        for cell in cells:
            for id, kind, time in re.findall(
                r"^### ([\d.]+) .*\((graded|optional), (\d+) minutes\)$", notebook.source(cell), re.MULTILINE
            ):
                exercises[id] = kind == "graded", int(time)
    return reading, exercises


def test_syllabus_durations_match_notebooks():
    reading, exercises = read_durations()
    rows = read_syllabi()
    assert [id for id in rows if len(id) == 2] == list(reading), "The table must list all lessons in order."
    for id, row in rows.items():
        if len(id) == 2:
            graded = sum(time for other, (is_graded, time) in exercises.items() if is_graded and other[:2] == id)
            assert minutes(row["read"]) == reading[id], id
            assert minutes(row["exercises"]) == graded, id


@pytest.mark.parametrize("syllabus", HOURS)
def test_syllabus_fits_its_time_limit(syllabus):
    rows = read_syllabi()
    total = minutes(rows.pop("")[syllabus])
    included = {id: minutes(row[syllabus]) for id, row in rows.items() if row[syllabus]}
    for id, time in included.items():
        assert time - minutes(rows[id]["read"]) in (0, minutes(rows[id]["exercises"])), id
    assert sum(included.values()) == total
    assert 0.95 * 60 * HOURS[syllabus] <= total <= 60 * HOURS[syllabus]


@pytest.mark.parametrize("syllabus", HOURS)
def test_syllabus_includes_prerequisites(syllabus):
    included: list[str] = []
    for id, row in read_syllabi().items():
        if row[syllabus] and id:
            assert set(re.findall(r"\d\d", row["needs"])) <= set(included), id
            included.append(id)
