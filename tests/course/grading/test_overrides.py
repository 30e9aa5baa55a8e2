"""Tests of `minilayup course override`, with which the instructor sets a student's points."""

import json
import zipfile

import pytest

from minilayup.course.exercise import Verdict
from minilayup.course.grading import report, runner
from minilayup.course.grading.gradebook import Gradebook, lock_folder
from minilayup.course.grading.judge import Judgment
from minilayup.course.grading.statistics import count_misconceptions, render_page
from tests.course.grading.harness import CANVAS_ROSTER, load_results, make_worksheet, solve
from tests.course.grading.test_project import PROJECT, RIGHT, fail, without_pytest  # noqa: F401

ROSTER = CANVAS_ROSTER + '"Li, Wei",103,wli,A\n'


@pytest.fixture
def graded(course):
    """Return a course in which Anna has passed 04.1, John also 04.2, and Wei has submitted nothing."""
    course.put("in/berganna_101_9001_a.ipynb", 1)
    course.put("in/smithjohn_102_9002_a.ipynb", 2)
    course.grade("in", roster=ROSTER)
    return course


def read_files(course):
    return {file: file.read_bytes() for file in course.out.rglob("*") if file.is_file()}


def read_feedback(course, student, lesson="04"):
    return (course.out / f"feedback-{lesson}" / student / "feedback.txt").read_text("utf-8")


def grade_with_doubts(course, monkeypatch, doubts):
    """Grade a notebook that passes only 04.1, although its outputs say that these passed. Return the runs."""
    verdicts = {id: Verdict(id == "04.1", "right", "an answer") for id in ("04.1", "04.2", "04.4")}
    judgment = Judgment(verdicts, missing=["04.2", "04.4"])
    runs = []
    monkeypatch.setattr(runner, "judge", lambda *arguments, **options: runs.append(arguments) or judgment)
    outputs = [{"output_type": "stream", "text": f"{id} ✔ Passed.\n"} for id in doubts]
    cell = {"cell_type": "code", "source": "answer_04_2 = 1", "outputs": outputs}
    course.put("in/berganna_101_9001_a.ipynb", json.dumps({"cells": [cell]}))
    output = course.grade("in", roster=ROSTER, exit_code=1)
    assert f"in doubt: {', '.join(doubts)})" in output
    assert "minilayup course override" in output
    return runs


@pytest.mark.parametrize(
    ("student", "exercise", "points", "total"),
    [("Anna Berg", "04.2", 1, "2"), ("101", "04.1", 0, "0"), ("berganna_101", "04.2", 0.5, "1.5")],
)
def test_points_reach_every_report_without_the_download(graded, student, exercise, points, total):
    (graded.folder / "in").move(graded.folder / "elsewhere")
    assert f"{total} of 2 points" in graded.override(student, exercise, points)
    assert graded.canvas() == {"101": total, "102": "2"}
    assert graded.points()[0] == ("Berg, Anna", total)
    (row,) = [row for row in graded.read("grades.csv") if (row["name"], row["exercise"]) == ("Berg, Anna", exercise)]
    assert (row["passed"], row["points"]) == (str(int(points)), str(points))

    texts = [file.read_text("utf-8") for file in graded.out.glob("feedback*/berganna_101/feedback.txt")]
    with zipfile.ZipFile(graded.out / "canvas/04.zip") as archive:
        texts.append(archive.read("berganna_101_9001_a.ipynb").decode())
    assert [f"Anna: {total} of 2 points" in text and "I read it." in text for text in texts] == [True] * 3


def test_override_can_be_changed_and_withdrawn(graded):
    before = {name: graded.read(name) for name in ("points.csv", "grades.csv", "canvas/04.csv")}
    graded.override("Anna Berg", "04.2", 1, "First.")
    graded.override("Anna Berg", "04.2", 0.5, "Second.")
    assert graded.canvas()["101"] == "1.5"
    assert "First." not in read_feedback(graded, "berganna_101")
    graded.override("Anna Berg", "04.2")
    assert {name: graded.read(name) for name in before} == before


def test_override_survives_a_regrade_a_later_submission_and_a_new_name(graded):
    graded.override("John Smith", "04.2", 0)
    graded.grade("in", "--again")
    assert graded.canvas() == {"101": "1", "102": "1"}
    graded.put("late/John Smith/a.ipynb", solve(2, comment="again"))
    assert "Smith, John (102), 04.2: 0 pt" in graded.grade("late")
    graded.grade("in", roster=ROSTER.replace("Smith, John", "Jones, John"))
    assert graded.points()[1] == ("Jones, John", "1")


def test_override_finds_its_student_in_a_rebuilt_enrollment(graded):
    graded.override("Wei Li", "04.2", 1)
    (graded.out / "students.json").unlink()
    assert "Pass a --roster" in graded.grade("in", exit_code=2)
    graded.grade("in", roster=ROSTER)
    assert graded.canvas() == {"101": "1", "102": "2", "103": "1"}


def test_best_notebook_is_chosen_with_the_override(graded, monkeypatch):
    verdicts = {id: Verdict(id == "04.2", "right", "an answer") for id in ("04.1", "04.2")}
    monkeypatch.setattr(runner, "judge", lambda *arguments, **options: Judgment(verdicts))
    graded.put("late/Anna Berg/b.ipynb", 0)
    graded.grade("late")
    graded.override("Anna Berg", "04.2", 1)
    assert graded.canvas()["101"] == "2"


def test_override_stays_with_its_student_when_a_match_is_corrected(graded):
    graded.put("late/Wei Li/a.ipynb", 1)
    graded.grade("late")
    graded.override("Wei Li", "04.2", 0.5)
    (key,) = [row["submission"] for row in graded.read("files.csv") if row["student"] == "Li, Wei"]
    graded.write_matches([{"submission": key, "student": "Anna Berg"}])
    assert "Li, Wei (103), 04.2: 0.5 pt" in graded.grade("late")
    assert graded.canvas() == {"101": "1", "102": "2", "103": "0.5"}


def test_override_follows_a_student_who_is_merged_into_another(course):
    course.put("in/Ana Burg/a.ipynb", 1)
    course.put("in/Anna Berg/a.ipynb", 0)
    course.grade("in")
    course.override("Ana Burg", "04.2", 1)
    course.write_matches([{"submission": "Ana Burg", "student": "Anna Berg"}])
    course.grade("in")
    assert course.points() == [("Anna Berg", "2")]
    course.override("Anna Berg", "04.2")
    assert course.points() == [("Anna Berg", "1")]


@pytest.mark.parametrize("file", [None, "liwei_103_9003_a.pdf"])
def test_student_without_a_notebook_gets_points_and_feedback(graded, file):
    if file:
        graded.put(f"in/{file}", "%PDF")
        graded.grade("in")
    assert "Paste it as a comment" in graded.override("Wei Li", "04.1", 1)
    assert graded.canvas() == {"101": "1", "102": "2", "103": "1"}
    feedback = read_feedback(graded, "liwei_103" if file else "Li, Wei")
    assert ("I read it." in feedback, "Not attempted" in feedback) == (True, False)
    assert "clear it on the platform" in graded.override("Wei Li", "04.1")
    assert graded.canvas() == {"101": "1", "102": "2"}


def test_override_does_not_settle_a_submission_whose_author_is_in_doubt(course):
    course.put("in/berganna_101_9001_a.ipynb", 1)
    course.put("in/John Smith/a.ipynb", 2)
    course.grade("in", roster=CANVAS_ROSTER + '"Smith, John",104,jsmith2,A\n', exit_code=1)
    assert "Smith, John (102) / Smith, John (104)" in course.override("John Smith", "04.1", 1, exit_code=2)
    assert "Still in doubt: 04.2" in course.override("104", "04.1", 1)
    assert course.canvas() == {"101": "1"}
    course.override("104", "04.2", 0)
    assert course.canvas() == {"101": "1", "104": "1"}


def test_open_grade_is_final_while_its_exercise_in_doubt_has_an_override(course, monkeypatch):
    runs = grade_with_doubts(course, monkeypatch, ["04.2"])
    course.override("Anna Berg", "04.2", 1)
    assert course.canvas() == {"101": "2"}
    assert "0 graded" in course.grade("in")
    assert "stays open" not in course.grade("in", "--again")
    assert (course.canvas(), len(runs)) == ({"101": "2"}, 2)

    assert "Still in doubt: 04.2" in course.override("Anna Berg", "04.2")
    assert course.canvas() == {}
    course.grade("in", exit_code=1)


def test_doubt_about_another_exercise_keeps_the_grade_open(course, monkeypatch):
    grade_with_doubts(course, monkeypatch, ["04.2", "04.4"])
    assert "Still in doubt: 04.4\n" in course.override("Anna Berg", "04.2", 1)
    assert course.canvas() == {}
    assert "I read it." in read_feedback(course, "berganna_101")
    course.grade("in", "--confirm", "Anna Berg")
    assert course.canvas() == {"101": "2"}


def test_open_grade_is_final_while_another_notebook_has_all_other_points(course, monkeypatch):
    grade_with_doubts(course, monkeypatch, ["04.2", "04.4"])
    verdicts = {id: Verdict(id != "04.2", "right", "an answer") for id in ("04.1", "04.2", "04.4")}
    monkeypatch.setattr(runner, "judge", lambda *arguments, **options: Judgment(verdicts))
    course.put("late/Anna Berg/b.ipynb", 0)
    course.grade("late")
    assert "3 of 3 points" in course.override("Anna Berg", "04.2", 1)
    assert course.canvas() == {"101": "3"}
    assert "0 graded" in course.grade("in")
    assert "Still in doubt: 04.2, 04.4" in course.override("Anna Berg", "04.2")
    assert course.canvas() == {}


def test_grade_that_an_override_has_settled_is_neither_missing_nor_confirmed(course, monkeypatch):
    grade_with_doubts(course, monkeypatch, ["04.2"])
    course.override("Anna Berg", "04.2", 1)
    course.put("late/John Smith/b.ipynb", 0)
    assert "Missing (1): Li, Wei" in course.grade("late")
    assert "Confirmed" not in course.grade("late", "--confirm", "all")
    assert "Still in doubt: 04.2" in course.override("Anna Berg", "04.2")


def test_open_grade_of_format_3_has_every_failed_exercise_in_doubt(course, monkeypatch):
    grade_with_doubts(course, monkeypatch, ["04.2"])
    entry = json.loads((course.out / "book.jsonl").read_bytes()) | {"format": 3}
    del entry["books"][0]["in_doubt"]
    course.put("grades/book.jsonl", json.dumps(entry) + "\n")
    assert "Still in doubt: 04.4\n" in course.override("Anna Berg", "04.2", 1)
    course.override("Anna Berg", "04.4", 0)
    assert course.canvas() == {"101": "2"}


def test_override_does_not_decide_the_edition(course):
    course.put("in/liwei_103_9003_a.pdf", "%PDF")
    course.grade("in", "--lesson", "04", roster=ROSTER)
    course.override("Wei Li", "04.1", 1)
    course.override("Wei Li", "04.4", 1)
    assert course.canvas() == {"103": "2"}
    course.put("in/berganna_101_9001_a.ipynb", 2)  # Its edition lacks 04.4.
    course.grade("in", "--lesson", "04")
    assert course.canvas() == {"101": "2", "103": "1"}
    assert course.read("points.csv")[0]["out of"] == "2"


def test_tests_and_parts_of_the_project_take_points(course):
    course.put("in/berganna_101_9001_sync.py", fail("no end after 8 seconds"))
    course.put("in/berganna_101_9002_overlap.py", RIGHT)
    course.put("in/berganna_101_9003_gossip.py", fail("rank 0 is off"))
    course.grade("in", *PROJECT, roster=ROSTER, exit_code=1)
    assert "Still in doubt: project 1.1, project 1.3\n" in course.override("101", "project 1.2", 3)
    assert "overlaps project 1" in course.override("101", "project 1", 7, exit_code=2)
    course.override("101", "project 1.2")
    course.override("101", "project 1", 7)
    course.override("101", "project 2.3", 1)
    course.override("103", "project 4", 36)
    assert course.canvas("project") == {"101": "16", "103": "36"}
    assert sum(int(row["points"] or 0) for row in course.read("grades.csv")) == 16 + 36
    feedback = read_feedback(course, "berganna_101", "project")
    assert all(text in feedback for text in ("per step: 7 of 12 points", "overlap: 9 of 12 points"))


def test_each_moodle_file_keeps_its_own_participant_numbers(course):
    for lesson, anna, wei in (("04", 71, 72), ("05", 82, 81)):
        course.put(f"{lesson}/Anna Berg_{anna}_assignsubmission_file/a.ipynb", solve(1, lesson))
        worksheet = make_worksheet((anna, "Anna Berg", "anna@example.org"), (wei, "Wei Li", "wei@example.org"))
        course.grade(lesson, "--lesson", lesson, roster=worksheet)
    course.override("Anna Berg", "04.2", 0.5)
    assert "moodle/04.csv" in course.override("Wei Li", "04.2", 1)
    assert course.moodle("moodle/04.csv") == {"71": "1.5", "72": "1"}
    assert course.moodle() == course.moodle("moodle/05.csv") == {"82": "1"}
    (file,) = course.out.glob("feedback-04/Wei Li_72_*/feedback.txt")
    assert "I read it." in file.read_text("utf-8")


def test_points_without_a_participant_number_are_reported(course):
    course.put("in/Anna Berg_71_assignsubmission_file/a.ipynb", 1)
    course.grade("in", "--lesson", "04", roster="name\nAnna Berg\nWei Li\n")
    assert "Enter it by hand" in course.override("Wei Li", "04.2", 1)
    assert course.moodle() == {"71": "1"}


def test_invalid_arguments_change_nothing(graded):
    before = read_files(graded)
    cases = [
        *(("Anna Berg", "04.2", points, "from 0 to 1") for points in (-1, 1.5, 0.3, "nan", "inf")),
        *(("Anna Berg", id, 1, "one of 04.1, 04.2.") for id in ("04", "04.3", "04.4", "04.9")),
        *(("Anna Berg", id, 1, "no lesson in this grade book") for id in ("", "4.2", "05.1", "project 1")),
        *((student, "04.2", 1, "no student") for student in ("", "Nobody", "all")),
        ("Anna Berg", "04.2", None, "no override"),
    ]
    for student, exercise, points, message in cases:
        assert message in graded.override(student, exercise, points, exit_code=2)
    for options in ([], ["--points", 1], ["--points", 1, "--reason", " "], ["--withdraw", "--points", 1]):
        assert "either" in graded.run("override", "101", "04.2", *options, "--out", graded.out, exit_code=2).output
    with lock_folder(graded.out):
        assert "Another grader" in graded.override("Anna Berg", "04.2", 1, exit_code=2)
    assert read_files(graded) == before


def test_folder_without_a_grade_book_is_not_created(course):
    assert "has no grade book" in course.override("Anna Berg", "04.2", 1, exit_code=2)
    assert not course.out.exists()


def test_reason_stays_text(graded):
    reason = '=1+1, "Müller" {0} <b>好</b>. Raise --memory\n=2+2;@x'
    graded.override("Anna Berg", "04.2", 1, reason)
    assert reason in read_feedback(graded, "berganna_101")
    escaped = reason.replace("\n=", "\n'=").replace(";@", ";'@")
    assert graded.read("points.csv")[0]["remarks"] == f"04.2 was set to 1 of 1 pt by the instructor: {escaped}"
    with zipfile.ZipFile(graded.out / "canvas/04.zip") as archive:
        (cell,) = json.loads(archive.read("berganna_101_9001_a.ipynb"))["cells"]
    assert all(line.startswith("    ") for line in cell["source"].splitlines() if line)
    with zipfile.ZipFile(graded.out / "grades.xlsx") as archive:
        assert b"<f>" not in archive.read("xl/worksheets/sheet1.xml")


@pytest.mark.slow
def test_class_page_has_the_points_but_no_reason(graded, monkeypatch):
    monkeypatch.setattr(report, "render_page", render_page)
    graded.override("Anna Berg", "04.2", 0.5)
    page = (graded.out / "class.html").read_text("utf-8")
    assert "1 scored 0, 1 scored 1.5, 1 scored 2" in page
    assert "I read it." not in page


def test_answer_that_was_given_all_points_is_no_misconception(graded):
    graded.override("Anna Berg", "04.2", 1)
    assert not count_misconceptions(load_results(Gradebook(graded.out)).students)


def test_rerun_completes_an_interrupted_command(graded, monkeypatch):
    def interrupt(*arguments):
        raise KeyboardInterrupt

    for points, total in ((1, "2"), (None, "1")):
        with monkeypatch.context() as patch:
            patch.setattr(report, "write_tables", interrupt)
            assert "Rerun the command" in graded.override("Anna Berg", "04.2", points, exit_code=130)
        with open(graded.out / "book.jsonl", "a") as file:
            file.write('{"format": 4, "override": {"ident')
        graded.override("Anna Berg", "04.2", points)
        assert graded.canvas()["101"] == total


def test_open_grade_that_a_regrade_has_replaced_is_not_called_ungraded(course, monkeypatch):
    with monkeypatch.context() as patch:
        grade_with_doubts(course, patch, ["04.2"])
    course.put("in/berganna_101_9001_a.ipynb", 2)
    assert "not graded" not in course.grade("in", "--again")
    assert course.canvas() == {"101": "2"}
