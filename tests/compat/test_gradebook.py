"""A stored grade book opens without regrading. ``tests/course/grading/test_regrading.py`` has more on format 1."""

import shutil
from pathlib import Path

import pytest

from minilayup.course.grading.enrollment import Enrollment
from tests.course.grading.harness import Course

GRADEBOOKS = Path(__file__).parent / "gradebooks"


@pytest.mark.parametrize(
    ("release", "lessons", "totals"),
    [
        ("1d36fb8", ["04", "02"], ["6", "3", "1", "2"]),
        ("bf91c5b", ["04", "05"], ["5", "1", "1", "2"]),
        ("62d90c3", ["05", "08"], ["2", "1", "0", "1"]),
    ],
)
def test_grade_book_of_format_2_keeps_its_points_without_a_kernel(release, lessons, totals, tmp_path, monkeypatch):
    monkeypatch.setattr("minilayup.course.grading.runner.judge", None)
    shutil.copytree(GRADEBOOKS / release, tmp_path, dirs_exist_ok=True)
    course = Course(tmp_path)
    weekly = [f"canvas/{path.name}" for path in course.out.glob("canvas/*.csv")]
    expected = {name: course.read(name) for name in ("points.csv", *weekly)}
    imported = course.read_term_import()
    roster = ("--roster", tmp_path / "class.csv")
    first, second = lessons

    for download, lesson, options in (("week1", first, roster), ("mail", first, ()), ("week2", second, roster)):
        assert "0 graded, 4 in all" in course.grade(download, *options, "--key", "compat", "--lesson", lesson)
        assert {name: course.read(name) for name in expected} == expected
        assert {number: course.canvas(number) for number in imported} == imported
        assert not (course.out / "canvas.csv").exists()
    assert [points for _, points in course.points()] == totals


@pytest.mark.parametrize(
    ("release", "lesson", "totals"),
    [
        ("7840a4a", "04", ["2", "3", "3", "2", "0"]),
        ("638ff2d", "09", ["3", "1", "0"]),
        ("fce3862", "07", ["3", "1", "0"]),
        ("7263785", "06", ["2", "1", "0"]),
        ("ce40a4b", "10", ["3", "1", "0"]),
        ("7ddd3ff", "08", ["2", "1", "0"]),
        ("c9b27ae9", "04", ["3", "1", "0"]),
        ("a55ee308", "04", ["3", "1", "0"]),
        ("2df03eaf", "04", ["3", "1", "0"]),
        ("b273190f", "04", ["3", "1", "0"]),
        ("dbb8de83", "04", ["3", "1", "0"]),
        ("0da75827", "04", ["3", "1", "0"]),
        ("918a19af", "04", ["3", "1", "0"]),
        ("19068652", "04", ["3", "1", "0"]),
    ],
)
def test_grade_book_of_a_zip_file_without_a_key_keeps_its_points(release, lesson, totals, tmp_path, monkeypatch):
    monkeypatch.setattr("minilayup.course.grading.runner.judge", None)
    shutil.copytree(GRADEBOOKS / release, tmp_path, dirs_exist_ok=True)
    course = Course(tmp_path)
    imported = course.read_term_import()
    assert "0 graded" in course.grade("submissions.zip", "--roster", tmp_path / "class.csv", "--lesson", lesson)
    assert {lesson: course.canvas(lesson)} == imported
    assert not (course.out / "canvas.csv").exists()
    assert [points for _, points in course.points()] == totals


@pytest.mark.parametrize(
    ("release", "lesson", "totals"),
    [
        ("2b3db846", "04", ["3", "1", "0"]),
        ("d3cc9300", "04", ["3", "1", "0"]),
        ("8aaa8b0d", "04", ["3", "1", "0"]),
        ("184f668a", "04", ["3", "1", "0"]),
    ],
)
def test_grade_book_of_format_3_or_4_keeps_its_points(release, lesson, totals, tmp_path, monkeypatch):
    monkeypatch.setattr("minilayup.course.grading.runner.judge", None)
    shutil.copytree(GRADEBOOKS / release, tmp_path, dirs_exist_ok=True)
    course = Course(tmp_path)
    expected = {name: course.read(name) for name in ("points.csv", f"canvas/{lesson}.csv")}
    assert "0 graded" in course.grade("submissions.zip", "--roster", tmp_path / "class.csv", "--lesson", lesson)
    assert {name: course.read(name) for name in expected} == expected
    assert [points for _, points in course.points()] == totals


def test_grade_book_of_format_3_keeps_its_project_and_its_parameters(tmp_path, monkeypatch):
    monkeypatch.setattr("minilayup.course.grading.runner.judge", None)
    shutil.copytree(GRADEBOOKS / "474ed296", tmp_path, dirs_exist_ok=True)
    course = Course(tmp_path)
    expected = {name: course.read(name) for name in ("points.csv", "canvas/04.csv", "canvas/project.csv")}
    for download, lesson in (("submissions.zip", "04"), ("project.zip", "project")):
        assert "0 graded" in course.grade(download, "--lesson", lesson)
        assert {name: course.read(name) for name in expected} == expected
    assert [points for _, points in course.points()] == ["13", "0", "0"]
    assert Enrollment.load(course.out).parameters == {"04": {"04.1": {"lr": 0.04}}}


def test_grade_book_of_format_4_keeps_its_overrides(tmp_path, monkeypatch):
    monkeypatch.setattr("minilayup.course.grading.runner.judge", None)
    shutil.copytree(GRADEBOOKS / "format-4", tmp_path, dirs_exist_ok=True)
    course = Course(tmp_path)
    expected = {name: course.read(name) for name in ("points.csv", "canvas/04.csv")}
    assert "0 graded" in course.grade("submissions.zip", "--lesson", "04")
    assert {name: course.read(name) for name in expected} == expected
    assert course.canvas() == {"101": "2", "102": "1", "103": "0.5"}
    assert "Still in doubt: 04.2\n" in course.override("101", "04.2")


@pytest.mark.sampled
@pytest.mark.parametrize("folder", sorted(GRADEBOOKS.iterdir()), ids=lambda folder: folder.name)
def test_every_grade_book_takes_an_override_and_keeps_its_other_points(folder, tmp_path, monkeypatch):
    monkeypatch.setattr("minilayup.course.grading.report.render_page", lambda records, lessons: "")
    course = Course(tmp_path)
    shutil.copytree(folder / "grades", course.out)
    first, *others = course.read("points.csv")
    lesson = next(column for column in first if column.isdecimal())
    totals = []
    for points in (0, 1):
        course.override(first["number"], f"{lesson}.1", points)
        changed, *unchanged = course.read("points.csv")
        totals.append(int(changed["points"]))
        assert unchanged == others
    assert totals[1] - totals[0] == 1
    course.override(first["number"], f"{lesson}.1")
    assert course.read("points.csv") == [first, *others]


@pytest.mark.grading
@pytest.mark.parametrize("release", ["c9b27ae9", "2df03eaf"])
def test_right_answers_in_earlier_handouts_earn_their_points_again(release, tmp_path, forked_kernels):
    shutil.copytree(GRADEBOOKS / release, tmp_path, dirs_exist_ok=True)
    course = Course(tmp_path)
    expected = course.read("points.csv")
    assert "2 graded" in course.grade("submissions.zip", "--again")
    assert course.read("points.csv") == expected
