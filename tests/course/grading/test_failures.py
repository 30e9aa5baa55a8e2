"""Tests that a slow or broken machine costs a correct answer no point."""

import os
import sys
import tempfile
from pathlib import Path

import pytest

from minilayup.course.exercise import CHECK_FAILED_HINT, TIMEOUT_HINT, Exercise, explain_error
from minilayup.course.grading import runner
from minilayup.course.grading.judge import judge
from minilayup.course.lesson import Lesson
from tests.course.grading.harness import Course, make_notebook
from tests.course.grading.test_judge import list_passed, read_solutions


@pytest.mark.parametrize(("cores", "memory", "jobs"), [(2, 64e9, 2), (32, 4e9, 2), (8, 1e9, 1)])
def test_default_jobs_respect_cores_and_memory(monkeypatch, cores, memory, jobs):
    monkeypatch.setattr(runner, "count_usable_cores", lambda: cores)
    monkeypatch.setattr(runner, "read_available_memory", lambda: memory)
    assert runner._count_default_jobs() == jobs


@pytest.mark.parametrize(
    ("error", "is_the_machines"),
    [
        (OSError("AF_UNIX path too long"), True),
        (MemoryError(), True),
        (RuntimeError("can't start new thread"), True),
        (TypeError("unsupported operand type(s) for -: 'NoneType' and 'int'"), False),
    ],
)
def test_error_inside_a_check_is_the_machines_unless_the_answers_value_explains_it(error, is_the_machines):
    def raise_in(file):
        with pytest.raises(type(error)) as raised:
            exec(compile("raise error", file, "exec"), {"error": error.with_traceback(None)})
        return explain_error(raised.value.with_traceback(raised.value.__traceback__.tb_next)).hint

    assert (raise_in(sys.modules[Exercise.__module__].__file__) == CHECK_FAILED_HINT) is is_the_machines
    assert raise_in("<cell>").startswith("It was raised in")


@pytest.mark.ci_cases("slow")
@pytest.mark.grading
@pytest.mark.parametrize(
    ("code", "cause"),
    [
        ("threading.Event().wait()", "the code ran for more than 2 seconds"),
        ("os.kill(os.getpid(), signal.SIGKILL)", "the code terminated the kernel"),
        ("os.kill(os.getpid(), signal.SIGSTOP)", "the code did not stop at its time limit"),
    ],
    ids=["slow", "killed", "stopped"],
)
def test_cell_that_does_not_finish_leaves_the_grade_open_and_later_cells_run(tmp_path, code, cause):
    course = Course(tmp_path)
    cells = [f"import os, signal, threading\n{code}\nanswer_00_2 = 1", "answer_00_1 = 90.625"]
    course.put("in/Anna Berg/a.ipynb", make_notebook(*cells))
    assert f"stays open: {cause}" in course.grade("in", "--seconds", 2, exit_code=1)
    course.grade("in", "--confirm", "all")
    assert course.points() == [("Anna Berg", "1")]


@pytest.mark.grading
@pytest.mark.usefixtures("forked_kernels")
def test_check_that_cannot_start_its_ranks_leaves_the_grade_open(tmp_path):
    course = Course(tmp_path)
    no_folder = "import tempfile\ntempfile.tempdir = '/no/such/folder'"
    course.put("in/Anna Berg/a.ipynb", make_notebook(read_solutions("02"), no_folder))
    assert "stays open: FileNotFoundError" in course.grade("in", exit_code=1)


@pytest.mark.grading
@pytest.mark.exhaustive
def test_long_or_linked_temporary_folder_costs_no_point(tmp_path, monkeypatch, request):
    (tmp_path / ("x" * 60)).mkdir()
    folder = Path(f"/tmp/link-{os.getpid()}")
    folder.symlink_to(tmp_path / ("x" * 60))
    request.addfinalizer(folder.unlink)
    monkeypatch.setenv("TMPDIR", str(folder))
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    assert "02.4" in list_passed(judge("02", [read_solutions("02")]))


def test_time_limit_of_a_check_is_recognizable(monkeypatch):
    monkeypatch.setattr("minilayup.course.lessons.thread_stepper.TIMEOUT_SECONDS", 0.2)

    def answer(*arguments, **options):
        while True:
            pass

    assert TIMEOUT_HINT in Lesson("04").exercises["04.4"].grade(answer).hint
