"""Tests that later runs lose no points, and that the grader's own failures are retried."""

import errno
import json
import os
import resource
import shutil
from pathlib import Path

import pytest

from minilayup.course.grading import runner
from minilayup.course.grading.gradebook import lock_folder
from minilayup.course.grading.judge import SetupFailed
from tests.course.grading.harness import CANVAS_ROSTER, KEY, judge_without_kernel, solve

FORMAT_1 = Path(__file__).parents[2] / "compat" / "gradebooks" / "ce1e980"


@pytest.mark.parametrize("later", ["in/Anna Berg/a.ipynb", "late/Anna Berg/a.ipynb", "late/Berg, Anna/b.ipynb"])
@pytest.mark.parametrize("content", [0, "{ truncated", solve(0, "05")], ids=["worse", "corrupt", "other lesson"])
def test_later_submission_does_not_lower_points(course, later, content):
    course.put("in/Anna Berg/a.ipynb", 2)
    course.grade("in", roster="name\nAnna Berg\n")
    course.put(later, content)
    course.grade(later.split("/")[0])
    assert course.points() == [("Anna Berg", "2")]


@pytest.mark.parametrize("options", [("--key", KEY), ("--lesson", "05")])
def test_other_options_do_not_lower_points(course, options):
    course.put("in/berganna_101_9001_a.ipynb", 2)
    course.grade("in", roster=CANVAS_ROSTER)
    course.grade("in", *options)
    assert course.canvas() == {"101": "2"}


def test_again_replaces_this_downloads_results_but_not_an_emailed_one(course):
    course.put("in/Anna Berg/a.ipynb", 2)
    course.put("in/John Smith/a.ipynb", 0)
    course.put("late/John Smith/a.ipynb", 1)
    course.grade("in")
    course.grade("late")
    course.put("in/Anna Berg/a.ipynb", 1)
    course.grade("in", "--again")
    assert course.points() == [("Anna Berg", "1"), ("John Smith", "1")]


def test_student_who_leaves_the_roster_keeps_the_points(course):
    course.put("04/berganna_101_9001_a.ipynb", 2)
    course.put("05/smithjohn_102_9002_a.ipynb", solve(1, "05"))
    course.grade("04", roster=CANVAS_ROSTER)
    assert "No longer listed (1): Berg, Anna" in course.grade(
        "05", roster='Student,ID,SIS Login ID\n"Smith, John",102,A\n'
    )
    assert course.canvas() == {"101": "2"}


def test_late_majority_for_the_earlier_edition_does_not_lower_points(course, monkeypatch):
    def judge(lesson, cells, **options):
        judgment = judge_without_kernel(lesson, cells, **options)
        if "second edition" in cells[0]:
            judgment.verdicts["04.4"] = judgment.verdicts["04.1"]
        return judgment

    monkeypatch.setattr(runner, "judge", judge)
    course.put("in/ann/a.ipynb", solve(2, comment="second edition"))
    course.grade("in")
    course.put("in/ben/a.ipynb", 2)
    course.grade("in")
    assert course.points() == [("ann", "3"), ("ben", "2")]
    course.grade("in", "--again")
    assert course.points() == [("ann", "2"), ("ben", "2")]


@pytest.mark.parametrize("error", [MemoryError(), OSError(errno.ENOSPC, "No space"), SetupFailed("no minilayup")])
def test_failure_is_not_a_zero_and_is_retried(course, monkeypatch, error):
    def judge(lesson, cells, **options):
        if "fails" in cells[0]:
            raise error
        return judge_without_kernel(lesson, cells, **options)

    course.put("in/berganna_101_9001_a.ipynb", solve(2, comment="fails"))
    course.put("in/smithjohn_102_9002_a.ipynb", 1)
    with monkeypatch.context() as patch:
        patch.setattr(runner, "judge", judge)
        assert "the grader failed (1): berganna_101" in course.grade("in", exit_code=1)
    assert course.canvas() == {"102": "1"}
    assert course.points() == [("berganna", ""), ("smithjohn", "1")]
    assert "not graded yet" in (course.out / "feedback/berganna_101/feedback.txt").read_text("utf-8")

    assert "1 graded" in course.grade("in")
    with monkeypatch.context() as patch:
        patch.setattr(runner, "judge", judge)
        course.grade("in", "--again", exit_code=1)
    assert course.canvas() == {"101": "2", "102": "1"}
    assert "1 graded" in course.grade("in")
    assert [row["remarks"] for row in course.read("points.csv")] == ["", ""]


def test_failure_under_again_keeps_the_better_notebook(course, monkeypatch):
    def judge(lesson, cells, **options):
        if "[2," in cells[0]:
            raise MemoryError
        return judge_without_kernel(lesson, cells, **options)

    course.put("in/ann/a.ipynb", 0)
    course.put("in/ann/b.ipynb", 2)
    course.grade("in")
    monkeypatch.setattr(runner, "judge", judge)
    course.grade("in", "--again", exit_code=1)
    assert course.points() == [("ann", "2")]


@pytest.mark.parametrize("others", [{}, {"ben/a.ipynb": 1}])
def test_unreadable_submission_is_still_awaited_next_week(course, monkeypatch, others):
    def unpack(*arguments, **options):
        raise OSError(errno.ENOSPC, "No space")

    course.put_zip("in.zip", {"ann/a.zip": "", **others})
    with monkeypatch.context() as patch:
        patch.setattr("minilayup.course.grading.contents.unpack", unpack)
        course.grade("in.zip", exit_code=1)
    course.put_zip("in.zip", {"ann/b.ipynb": solve(1, "05")})
    assert "Still not graded from earlier runs (1): ann" in course.grade("in.zip")


def test_resubmission_clears_the_advice_and_lists_unchanged_files_once(course):
    course.put("in/ann/a.ipynb", 1)
    course.put("in/ann/b.ipynb", solve(1, "05")[:-9])
    course.grade("in")
    assert "truncated" in course.read("points.csv")[0]["remarks"]
    course.put("in/ann/b.ipynb", solve(1, "05"))
    course.grade("in")
    assert course.read("points.csv")[0]["remarks"] == ""
    assert [row["file"] for row in course.read("files.csv")].count("ann/a.ipynb") == 1


def test_broken_setup_is_not_tried_for_the_whole_class(course, monkeypatch):
    calls = []

    def judge(*arguments, **options):
        calls.append(arguments)
        raise SetupFailed("no minilayup")

    monkeypatch.setattr(runner, "judge", judge)
    for index in range(10):
        course.put(f"in/student{index}/a.ipynb", 1)
    assert "the grader failed (10)" in course.grade("in", "--jobs", 1, exit_code=1)
    assert len(calls) == runner.MAX_SETUP_FAILURES


def test_archive_that_does_not_fit_on_the_disk_is_retried(course):
    course.put_zip("in/Anna Berg/work.zip", {"a.ipynb": 1, "data.bin": bytes(30 * 10**6)})
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (20 * 10**6, limits[1]))
    try:
        course.grade("in", exit_code=1)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    course.grade("in")
    assert course.points() == [("Anna Berg", "1")]


def test_second_grader_is_kept_out(course):
    course.put("in/ann/a.ipynb", 1)
    course.out.mkdir()
    with lock_folder(course.out):
        assert "Another grader" in course.grade("in", exit_code=2)
    course.grade("in")


def test_reports_are_written_a_constant_number_of_times(course, monkeypatch):
    replaced = []
    replace = os.replace
    monkeypatch.setattr(os, "replace", lambda source, target: replaced.append(target.name) or replace(source, target))
    for index in range(20):
        course.put(f"in/student{index}/a.ipynb", 1)
    course.grade("in")
    assert replaced.count("points.csv") == 1
    assert len((course.out / "book.jsonl").read_text("utf-8").splitlines()) == 20


@pytest.mark.parametrize(
    "edit",
    [
        lambda text: f"\n{text}\n\n",
        lambda text: "\ufeff" + text.replace("\n", "\r\n"),
        str.rstrip,
        lambda text: text.replace('"04.2"', '"04.9"'),
    ],
    ids=["empty lines", "Windows", "no final newline", "removed exercise"],
)
def test_edited_grade_book_opens(course, edit):
    course.put("in/ann/a.ipynb", 1)
    course.grade("in")
    course.put("grades/book.jsonl", edit((course.out / "book.jsonl").read_text("utf-8")))
    course.put("late/ben/a.ipynb", 2)
    course.grade("late")
    assert "0 graded" in course.grade("in")
    assert course.points() == [("ann", "1"), ("ben", "2")]


@pytest.mark.parametrize(
    ("file", "old", "new", "message"),
    [
        ("book.jsonl", '"format": 4', '"format": 5', "Upgrade minilayup"),
        ("students.json", '"format": 4', '"format": 5', "Upgrade minilayup"),
        ("book.jsonl", '"books"', "books", "Line 1 of the grade book"),
        ("book.jsonl", '"lesson": "04"', '"lesson": "42"', "no lesson 42"),
        ("students.json", '"students"', "students", "is corrupt"),
    ],
)
def test_unreadable_grade_book_is_rejected_and_left_unchanged(course, file, old, new, message):
    course.put("in/ann/a.ipynb", 1)
    course.grade("in")
    text = (course.out / file).read_text("utf-8").replace(old, new)
    course.put(f"grades/{file}", text)
    assert message in course.grade("in", exit_code=2)
    assert (course.out / file).read_text("utf-8") == text


def test_deleted_enrollment_is_rebuilt(course):
    course.put("04/berganna_101_9001_a.ipynb", 2)
    course.put("05/smithjohn_102_9002_a.ipynb", solve(1, "05"))
    course.grade("04", roster=CANVAS_ROSTER)
    (course.out / "students.json").unlink()
    course.grade("05", roster=CANVAS_ROSTER)
    assert course.points() == [("Berg, Anna", "2"), ("Smith, John", "1")]


def test_grade_book_of_format_1_keeps_its_points_without_regrading(course):
    shutil.copytree(FORMAT_1, course.folder, dirs_exist_ok=True)
    expected = course.read("points.csv")
    imported = course.read_term_import()
    options = ("--roster", course.folder / "class.csv", "--key", "compat", "--lesson")
    for lesson in ("04", "05", "04"):
        assert "0 graded, 4 in all" in course.grade(f"week{lesson}", *options, lesson)
        assert course.read("points.csv") == expected
        assert {number: course.canvas(number) for number in imported} == imported

    course.put("late/Anna Berg/a.ipynb", 0)
    course.put("late/liwei_104_9009_a.ipynb", 1)
    course.grade("late", "--numbers", course.put("numbers.json", "{}"))
    assert [points for _, points in course.points()] == ["3", "1", "1", "1", "0"]
    assert course.read("points.csv")[3]["remarks"] == ""


def write_format_1(course, roster, *records):
    """Write a grade book of format 1 from roster rows and tuples of name, number, platform, lesson and points."""
    entries = [{"name": name, "number": number, "row": {"name": name, "number": number}} for name, number in roster]
    course.put("grades/roster.json", json.dumps(entries))
    lines = []
    for name, number, platform, lesson, points in records:
        verdicts = {f"{lesson}.{k}": {"passed": k <= points, "expected": "", "yours": ""} for k in (1, 2)}
        books = [{"lesson": lesson, "file": "a.ipynb", "verdicts": verdicts, "notes": [], "digest": "d"}]
        label = {"student": f"{name}_{number}", "name": name, "number": number, "platform": platform}
        lines.append(json.dumps({**label, "digest": "d", "books": books, "notes": []}) + "\n")
    course.put("grades/book.jsonl", "".join(lines))
    course.put("late/Wei Li/a.pdf", "%PDF")
    course.grade("late")


def test_format_1_keeps_namesakes_that_it_matched_by_number(course):
    roster = [("John Smith", "102"), ("John Smith", "377"), ("Wei Li", "5")]
    records = [("smithjohn", "377", "canvas", "04", 2), ("smithjohn", "102", "canvas", "04", 1)]
    write_format_1(course, roster, *records, ("Unlisted Guest", "", "", "04", 1))
    assert [points for _, points in course.points()] == ["1", "2", "0", "1"]
    assert course.canvas() == {"102": "1", "377": "2"}


@pytest.mark.parametrize("label", ["Mai Thi Nguyen", "nguyenthimai", "7001", "7001 Thi Mai Nguyen", "tiger"])
def test_format_1_keeps_the_owner_that_it_reported(course, label):
    rows = [{"name": "Nguyen, Thi Mai", "number": "7001", "team": "tiger"}, {"name": "John Smith", "number": "7002"}]
    entries = [{"name": row["name"], "number": row["number"], "row": row} for row in rows]
    verdict = {"passed": True, "expected": "8", "yours": "8", "hint": "", "tried": True}
    notebook = {"lesson": "04", "file": "a.ipynb", "verdicts": {"04.1": verdict}, "notes": [], "digest": "d"}
    record = {"student": label, "name": label, "number": "", "platform": "", "digest": "d", "books": [notebook]}
    course.put("grades/roster.json", json.dumps(entries))
    course.put("grades/book.jsonl", json.dumps({**record, "notes": []}) + "\n")
    course.put("week2/John Smith/a.ipynb", solve(2, "07"))
    course.grade("week2", "--lesson", "07")
    assert course.points() == [("Nguyen, Thi Mai", "1"), ("John Smith", "2")]


def test_format_1_with_two_moodle_assignments_becomes_one_student(course):
    records = [("Anna Berg", "71", "moodle", "04", 2), ("Anna Berg", "81", "moodle", "05", 1)]
    write_format_1(course, [("Anna Berg", "7001"), ("Wei Li", "71")], *records)
    assert course.points() == [("Anna Berg", "3"), ("Wei Li", "0")]
    assert course.moodle("moodle/04.csv") == {"71": "2"}
    assert course.moodle() == {"81": "1"}
