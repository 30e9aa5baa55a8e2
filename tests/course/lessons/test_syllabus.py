"""The syllabi of docs/teaching.md: their minutes are the notebooks', and they fit into their hours."""

from __future__ import annotations

import json
import re

import pytest

from minilayup.course import notebook
from tests.course.lessons.lessons import NOTEBOOKS, ROOT

HOURS = {"3 hours": 3, "6 hours": 6, "12 hours": 12}
TEACHING = (ROOT / "docs" / "teaching.md").read_text("utf-8")


def table() -> dict[str, dict[str, str]]:
    """The syllabi, {what a line is about: {column: text}}: "04" is a lesson, "05.4" an exercise, "" the sum."""
    lines = re.search(r"^\| lesson \|.*?(?=\n\n)", TEACHING, re.MULTILINE | re.DOTALL)
    assert lines
    columns, _, *rows = ([cell.strip() for cell in line.strip("|").split("|")] for line in lines[0].split("\n"))
    return {(re.match(r"[\d.]*", row[0]) or [""])[0]: dict(zip(columns, row)) for row in rows}


def minutes(text: str) -> int:
    """An empty cell counts nothing."""
    return int(text or 0)


def measured() -> tuple[dict[str, int], dict[str, tuple[bool, int]]]:
    """What the notebooks say: minutes to read each lesson, and for each exercise whether it is graded, and minutes."""
    reading, exercises = {}, {}
    for path in NOTEBOOKS:
        cells = json.loads(path.read_text("utf-8"))["cells"]
        said = re.search(r"^(\d+) minutes", notebook.source(cells[0]), re.MULTILINE)
        assert said, f"{path.name} does not say how long it takes"
        reading[path.name[:2]] = int(said[1])
        for cell in cells:
            for id, kind, time in re.findall(
                r"^### ([\d.]+) .*\((graded|optional), (\d+) minutes\)$", notebook.source(cell), re.MULTILINE
            ):
                exercises[id] = kind == "graded", int(time)
    return reading, exercises


def test_the_minutes_are_those_of_the_notebooks():
    reading, exercises = measured()
    rows = table()
    assert [id for id in rows if len(id) == 2] == list(reading), "all lessons, in their order"
    for id, row in rows.items():
        if len(id) == 2:
            graded = sum(time for other, (counts, time) in exercises.items() if counts and other[:2] == id)
            assert (minutes(row["read"]), minutes(row["exercises"])) == (reading[id], graded), id
        elif id:
            assert (minutes(row["read"]), minutes(row["exercises"])) == (0, exercises[id][1]), id


@pytest.mark.parametrize("syllabus", HOURS)
def test_a_syllabus_fits_into_its_hours(syllabus):
    rows = table()
    total = minutes(rows.pop("")[syllabus])
    taken = {id: minutes(row[syllabus]) for id, row in rows.items() if row[syllabus]}
    assert taken == {id: minutes(rows[id]["read"]) + minutes(rows[id]["exercises"]) for id in taken}
    assert sum(taken.values()) == total
    assert 0.95 * 60 * HOURS[syllabus] <= total <= 60 * HOURS[syllabus]


@pytest.mark.parametrize("syllabus", HOURS)
def test_a_syllabus_has_what_its_lessons_need(syllabus):
    taken: list[str] = []
    for id, row in table().items():
        if row[syllabus] and id:
            assert set(re.findall(r"\d\d", row["needs"])) <= set(taken), id
            taken.append(id)
