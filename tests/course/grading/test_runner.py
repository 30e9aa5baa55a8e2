"""Tests for grading a whole class, including interruption and resumption."""

import json
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from minilayup.course.grading.download import match_download
from minilayup.course.grading.gradebook import Gradebook
from minilayup.course.grading.runner import grade_download
from minilayup.course.grading.settings import Settings
from minilayup.course.grading.workspace import Limits


def write_notebook(path, texts):
    code_cells = [{"cell_type": "code", "source": text, "metadata": {}, "outputs": []} for text in texts]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(
        json.dumps({"cells": code_cells, "metadata": {}, "nbformat": 4, "nbformat_minor": 4}), encoding="utf-8"
    )


def grade(received, book, **options):
    settings = Settings(**options)
    with match_download(received, book, settings) as download:
        return grade_download(download, book, settings, lambda record, remaining: None)


def wait_for_cell(grader):
    """Wait until a submission has started the command `sleep`, and return all of the grader's descendants."""
    while grader.poll() is None:
        children = psutil.Process(grader.pid).children(recursive=True)
        with suppress(psutil.NoSuchProcess):
            if "sleep" in [child.name() for child in children]:
                return children
    raise AssertionError(grader.stdout.read())


@pytest.mark.grading
def test_grading_resumes_after_kill(tmp_path):
    for name in ("ann", "ben", "cem"):
        write_notebook(tmp_path / "in" / f"{name}.ipynb", ["answer_04_1 = 8"])
    command = [sys.executable, "-m", "minilayup", "course", "grade", "in", "--out", "out", "--jobs", "1"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as process:
        first = next(line for line in process.stdout if "remaining" in line)
        process.send_signal(signal.SIGKILL)
    assert first.startswith("ann: lesson 04: 1 pt")
    book = Gradebook(tmp_path / "out")
    assert [record.name for record in book] == ["ann"]
    assert {record.name for record in grade(tmp_path / "in", book)} == {"ben", "cem"}
    assert grade(tmp_path / "in", book) == []
    assert [record.points(["04"]) for record in book] == [1, 1, 1]


@pytest.mark.grading
@pytest.mark.ci_cases("SIGINT")
@pytest.mark.parametrize("name", ["SIGINT", "SIGTERM", "SIGKILL"])
def test_no_process_of_a_submission_outlives_the_grader(tmp_path, default_sigint_handler, name):
    cell = "import subprocess\nsubprocess.run(['/bin/sleep', '600'], start_new_session=True, env={})\nanswer_04_1 = 8"
    write_notebook(tmp_path / "in" / "ann.ipynb", [cell])
    command = [sys.executable, "-m", "minilayup", "course", "grade", "in"]
    with subprocess.Popen(
        command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        children = wait_for_cell(process)
        process.send_signal(signal.Signals[name])
        output, _ = process.communicate(timeout=60)
    _, alive = psutil.wait_procs(children, timeout=10)
    assert all(child.status() == psutil.STATUS_ZOMBIE for child in alive)
    assert "Traceback" not in output
    assert not list(Gradebook(tmp_path / "grades"))
    assert not list(Path(tmp_path).rglob("*.part"))
    if name == "SIGINT":
        assert process.returncode == 130
        assert "grades are saved" in output


@pytest.mark.parametrize(("option", "value"), [("--jobs", 0), ("--seconds", -1), ("--seconds", "nan"), ("--memory", 0)])
def test_invalid_limits_are_rejected(course, option, value):
    course.put("in/ann.ipynb", 1)
    assert option.lstrip("-") in course.grade("in", option, value, exit_code=2)


def test_unselected_lessons_are_skipped(tmp_path):
    write_notebook(tmp_path / "in" / "ann" / "other.ipynb", ["answer_05_1 = 8"])
    (ann,) = grade(tmp_path / "in", Gradebook(tmp_path), lessons=["04"], limits=Limits(is_confined=False))
    assert ann.books == []
    (note,) = ann.notes
    assert "other.ipynb was skipped" in note
    assert "lesson 05" in note
    assert grade(tmp_path / "in", Gradebook(tmp_path), lessons=["04"]) == []
