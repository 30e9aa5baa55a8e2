"""Tests that students' text stays text in the reports, and stays out of the class page."""

import csv
import os
import re
import sys
from collections import Counter

import pytest

from minilayup.course.exercise import Verdict
from minilayup.course.grading.hints import anonymize_hint
from minilayup.course.grading.judge import Judgment
from minilayup.course.grading.statistics import render_page
from minilayup.course.lesson import Lesson

HOSTILE = [r"$\tau \le 8$", "$", "=1+1", " @SUM(A1)", "a;=1+1", "\x00\x1b[2J", "\ud800", "<script>", "x" * 40_000]


@pytest.fixture
def course(course, monkeypatch):
    monkeypatch.setattr("minilayup.course.grading.report.render_page", render_page)
    return course


def grade_verdicts(course, monkeypatch, verdicts):
    remaining = list(verdicts)

    def judge(*arguments, **options):
        verdict = remaining.pop()
        return Judgment({"04.1": verdict}, [verdict.yours])

    monkeypatch.setattr("minilayup.course.grading.runner.judge", judge)
    for index in range(len(verdicts)):
        course.put(f"in/student{index}/a.ipynb", 0)
    return course.grade("in", "--jobs", 1)


def list_formulas(course):
    cells = []
    for path in course.out.rglob("*.csv"):
        for delimiter in ",;":
            with open(path, encoding="utf-8-sig", newline="") as file:
                cells += [cell for row in csv.reader(file, delimiter=delimiter) for cell in row]
    return [cell for cell in cells if re.match(r"[=+@]|-.", cell)]


def test_no_text_in_a_verdict_stops_the_reports(course, monkeypatch):
    output = grade_verdicts(course, monkeypatch, [Verdict(False, text, text, text) for text in HOSTILE])
    assert len(list(course.out.glob("feedback/*/feedback.txt"))) == len(HOSTILE)
    assert "<script>" not in (course.out / "class.html").read_text("utf-8")
    assert list_formulas(course) == []
    assert "\x1b" not in output
    assert "0 graded" in course.grade("in")


def test_class_page_leaves_out_a_failing_line(course, monkeypatch, tmp_path):
    source = 'def late(gradient, theta, lr, tau, steps):\n    open("C:/Users/Anna Berg/log.txt")\n'
    namespace = {}
    exec(compile(source, str(course.put("cell.py", source)), "exec"), namespace)
    verdict = Lesson("04").exercises["04.3"].grade(namespace["late"])
    assert "Anna Berg" in verdict.hint

    grade_verdicts(course, monkeypatch, [verdict])
    page = (course.out / "class.html").read_text("utf-8")
    assert "The answer raised an exception." in page
    assert "Anna" not in page
    assert "Anna Berg" in (course.out / "feedback/student0/feedback.txt").read_text("utf-8")


@pytest.mark.parametrize(
    ("hint", "expected"),
    [
        ("Use batch size 32 and tune the learning rate.", "Use batch size 32 and tune the learning rate."),
        ("Wait for its last use. See line 3 of worker: the. batch", "Wait for its last use."),
        ("AnnasMethod diverged. Try a smaller learning rate.", "Try a smaller learning rate."),
        ("Fewer steps also meet the limit: H = 7001234.", "Fewer steps also meet the limit: H = …."),
        ("", "The check has no general hint for this mistake."),
    ],
)
def test_only_the_checks_own_sentences_are_shown(hint, expected):
    assert anonymize_hint(Verdict(False, "a number", "Anna's answer", hint)) == expected


def test_names_become_neither_paths_nor_formulas(course):
    names = ["Ravi s/o Kumar", "../../beside", "/tmp/absolute", "=1+1", "+Ann", "@Ben", "-Cem", "CON", "ü" * 200]
    course.put("in/=1+1_71_assignsubmission_file/a.ipynb", 1)
    course.put("in/+Ann_72_assignsubmission_file/=2+2", "no notebook")
    course.put("in/=Unknown/=3+3.ipynb", 1)
    roster = "name,number\n" + "".join(f"{name},={index}\n" for index, name in enumerate(names))
    course.grade("in", "--lesson", "04", roster=roster, exit_code=1)
    files = list(course.folder.rglob("feedback.txt"))
    folders = Counter(file.parents[1] for file in files)
    assert folders == {course.out / "feedback": len(names), course.out / "feedback-04": 2}
    assert list_formulas(course) == []
    assert course.moodle() == {"71": "1", "72": ""}


@pytest.mark.skipif(sys.platform != "linux", reason="Other systems require valid Unicode in file names.")
def test_undecodable_file_names_and_special_files_stop_nobody(course):
    course.put(os.fsdecode(b"in/J\xf6rg/\xff.ipynb"), 1)
    course.put("in/two\nlines/a.ipynb", 2)
    os.mkfifo(course.folder / "in/two\nlines/pipe.ipynb")
    (course.folder / "in/two\nlines/loop").symlink_to(course.folder / "in")
    course.grade("in")
    assert course.points() == [("J\ufffdrg", "1"), ("two\nlines", "2")]
