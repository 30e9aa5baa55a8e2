"""Tests that exercises added to a lesson count in new handouts and leave the totals of earlier ones unchanged."""

import csv

import pytest

from minilayup.course import notebook
from minilayup.course.bundled import notebook as notebook_path
from minilayup.course.exercise import Verdict
from minilayup.course.grading.editions import find_exercises
from minilayup.course.grading.gradebook import Gradebook
from minilayup.course.grading.records import GradedNotebook, StudentRecord, count_max_points
from tests.course.grading.harness import write_reports

# Lesson: the graded exercises of its earlier handout, and those of its current one.
GRADED = {
    "00": (["00.1", "00.2"], ["00.1", "00.2"]),
    "01": (["01.1", "01.2"], ["01.1", "01.2"]),
    "02": (["02.1", "02.2"], ["02.1", "02.2", "02.4"]),
    "03": (["03.1", "03.2"], ["03.1", "03.2"]),
    "04": (["04.1", "04.2"], ["04.1", "04.2", "04.4"]),
    "05": (["05.1", "05.2"], ["05.1", "05.2"]),
    "06": (["06.1", "06.2"], ["06.1", "06.2"]),
    "07": (["07.1", "07.2"], ["07.1", "07.2", "07.5"]),
    "08": (["08.1", "08.2"], ["08.1", "08.2"]),
    "09": (["09.1", "09.2"], ["09.1", "09.2", "09.5"]),
    "10": (["10.1", "10.2"], ["10.1", "10.2", "10.4"]),
    "11": (["11.1", "11.2"], ["11.1", "11.2"]),
    "12": (["12.1", "12.2"], ["12.1", "12.2"]),
    "99": (["99.1", "99.2"], ["99.1", "99.2"]),
}
# Edition: the exercises of lesson 04, including the ungraded 04.3.
EXERCISES = {1: ["04.1", "04.2", "04.3"], 2: ["04.1", "04.2", "04.3", "04.4"]}


def list_graded(lesson, cells):
    return [id for id, exercise in find_exercises(lesson, list(cells)).items() if exercise.graded]


@pytest.mark.parametrize("lesson", GRADED)
def test_only_new_handouts_have_the_main_exercise(lesson):
    current = dict(notebook.code_cells(notebook_path(lesson)))
    graded_earlier, graded_now = GRADED[lesson]
    added = tuple(id.replace(".", "-") for id in set(graded_now) - set(graded_earlier))
    earlier = [text for id, text in current.items() if id.startswith(("stub", "check")) and not id.endswith(added)]
    assert list_graded(lesson, earlier) == graded_earlier
    assert list_graded(lesson, current.values()) == graded_now
    assert count_max_points({lesson: 1}) == 2


def write_class(folder, editions):
    """Write the reports of a class with full marks in lesson 04, and return the rows of points.csv and 04.csv."""
    book = Gradebook(folder)
    for number, edition in enumerate(editions):
        verdicts = {id: Verdict(True, "correct", "correct") for id in EXERCISES[edition]}
        result = GradedNotebook("04", "04.ipynb", verdicts)
        book.add(StudentRecord(f"s{number}", f"s{number}", str(number), "canvas", books=[result]))
    write_reports(book)
    names = ("points.csv", "canvas/04.csv")
    return [list(csv.DictReader((folder / name).read_text("utf-8").splitlines())) for name in names]


@pytest.mark.parametrize(
    "editions, points, maximum, rows_with_remark",
    [
        ([1, 1], [2, 2], 2, []),
        ([2, 2], [3, 3], 3, []),
        ([1, 1, 2], [2, 2, 2], 2, [2]),
        ([1, 2], [2, 2], 2, [1]),
        ([1, 2, 2], [2, 3, 3], 3, [0]),
    ],
)
def test_class_is_graded_on_the_edition_that_most_students_submitted(
    tmp_path, editions, points, maximum, rows_with_remark
):
    rows, canvas = write_class(tmp_path, editions)
    assert [(int(row["points"]), int(row["out of"])) for row in rows] == [(value, maximum) for value in points]
    assert [int(row["minilayup 04 hogwild"]) for row in canvas] == [maximum, *points]
    assert [index for index, row in enumerate(rows) if "04.4" in row["remarks"]] == rows_with_remark
    assert f"{points[0]} of {maximum} points" in (tmp_path / "feedback" / "s0" / "feedback.txt").read_text("utf-8")
