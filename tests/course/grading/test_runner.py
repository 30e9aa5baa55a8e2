"""Tests for grading a whole class, including interruption and resumption."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from minilayup import ArgumentError
from minilayup.course.grading.download import match_download
from minilayup.course.grading.gradebook import Gradebook
from minilayup.course.grading.runner import Settings, grade_download
from minilayup.course.grading.sandbox import TAG_VARIABLE
from tests.course.grading.test_judge import read_environment


def write_notebook(path, texts):
    code_cells = [{"cell_type": "code", "source": text, "metadata": {}, "outputs": []} for text in texts]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(
        json.dumps({"cells": code_cells, "metadata": {}, "nbformat": 4, "nbformat_minor": 4}), encoding="utf-8"
    )


def grade(received, book, **options):
    settings = Settings(**options)
    with match_download(received, book, lessons=settings.lessons) as download:
        return grade_download(download, book, settings, lambda record, remaining: None)


def wait_for_kernel(grader):
    """Wait for a grader process to start a kernel, and return the kernel's PID."""
    while grader.poll() is None:
        for child in psutil.Process(grader.pid).children(recursive=True):
            if TAG_VARIABLE in read_environment(child) and "ipykernel_launcher" in " ".join(child.cmdline()):
                return child.pid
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


@pytest.mark.exhaustive
@pytest.mark.grading
def test_interrupt_kills_kernels(tmp_path, default_sigint_handler):
    write_notebook(tmp_path / "in" / "ann.ipynb", ["answer_04_1 = 8\nimport time\ntime.sleep(600)"])
    command = [sys.executable, "-m", "minilayup", "course", "grade", "in"]
    with subprocess.Popen(
        command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        kernel = wait_for_kernel(process)
        process.send_signal(signal.SIGINT)
        output, _ = process.communicate(timeout=60)
    assert process.returncode == 130
    assert "grades are saved" in output
    assert "Traceback" not in output
    assert not psutil.pid_exists(kernel)
    assert not list(Path(tmp_path).rglob("*.part"))


@pytest.mark.parametrize("limits", [{"jobs": 0}, {"seconds": -1.0}, {"seconds": float("nan")}])
def test_invalid_limits_are_rejected(tmp_path, limits):
    write_notebook(tmp_path / "in" / "ann.ipynb", ["answer_04_1 = 8"])
    with pytest.raises(ArgumentError, match=next(iter(limits))):
        grade(tmp_path / "in", Gradebook(tmp_path), **limits)


def test_unselected_lessons_are_skipped(tmp_path):
    write_notebook(tmp_path / "in" / "ann" / "other.ipynb", ["answer_05_1 = 8"])
    (ann,) = grade(tmp_path / "in", Gradebook(tmp_path), lessons=["04"])
    assert ann.books == []
    (note,) = ann.notes
    assert "other.ipynb was skipped" in note
    assert "lesson 05" in note
    assert grade(tmp_path / "in", Gradebook(tmp_path), lessons=["04"]) == []
