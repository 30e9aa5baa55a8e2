"""Tests that a notebook that uses too much memory is stopped, and keeps its other points."""

import os
import sys

import psutil
import pytest

from minilayup.course.grading.judge import judge
from minilayup.course.grading.workspace import Limits
from tests.course.grading.harness import Course, make_notebook
from tests.course.grading.test_judge import list_passed, read_solutions

pytestmark = pytest.mark.grading

LIMITS = Limits(memory=1.5)  # A kernel itself needs about a third of this.
ANSWER = "answer_00_1 = 90.625"
# It stops above the limit and waits, so that a missing limit fails the test instead of the machine.
RUNAWAY = "import threading; kept = b'x' * 1_600_000_000; threading.Event().wait()"
COMMAND = [sys.executable, "-c", RUNAWAY, str(os.getpid())]


@pytest.mark.ci_cases("child")
@pytest.mark.parametrize(
    "cell",
    [
        RUNAWAY,
        f"import subprocess; subprocess.run({COMMAND}, env={{}})",
        f"import os, shlex, threading; os.system(shlex.join({COMMAND}) + ' &'); threading.Event().wait()",
    ],
    ids=["kernel", "child", "orphan"],
)
def test_runaway_cell_is_skipped(cell):
    result = judge("00", [cell, ANSWER], limits=LIMITS)
    assert list_passed(result) == ["00.1"]
    (note,) = result.notes
    assert note.endswith("was skipped because the code exceeded the grader's memory limit of 1.5 GB")
    assert COMMAND not in [process.info["cmdline"] for process in psutil.process_iter(["cmdline"])]


@pytest.mark.exhaustive
def test_runaway_answer_fails_only_its_exercise():
    cells = [read_solutions("00"), f"def answer_00_2():\n    {RUNAWAY}", "check('00.2', answer_00_2)"]
    result = judge("00", cells, limits=LIMITS)
    assert list_passed(result) == ["00.1", "00.3"]
    assert "memory limit" in result.verdicts["00.2"].yours


@pytest.mark.ci_cases("same cell")
@pytest.mark.parametrize("place", ["same cell", "later cell"])
def test_point_that_was_earned_at_its_check_stays(place):
    passing = f"{ANSWER}\ncheck('00.1', answer_00_1)"
    cells = [f"{passing}\n{RUNAWAY}"] if place == "same cell" else [passing, RUNAWAY]
    result = judge("00", cells, limits=LIMITS)
    assert (list_passed(result), result.missing) == (["00.1"], [])


@pytest.mark.exhaustive
def test_instructor_can_raise_the_limit(tmp_path):
    course = Course(tmp_path)
    course.put("in/Anna Berg/a.ipynb", make_notebook(f"kept = b'x' * 1_600_000_000\n{ANSWER}"))
    assert "limit of 1.5 GB. Raise --memory" in course.grade("in", "--memory", 1.5, exit_code=1)
    course.grade("in", "--memory", 3)
    assert course.points() == [("Anna Berg", "1")]


@pytest.mark.exhaustive
def test_memory_that_processes_share_counts_once():
    cell = """
import multiprocessing
shared = b'x' * 400_000_000
pool = multiprocessing.get_context('fork').Pool(6)
"""
    assert judge("00", [cell, ANSWER], limits=LIMITS).notes == []
