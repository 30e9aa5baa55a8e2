"""Tests that a notebook that uses too much memory loses only the cell or the answer that is at fault."""

import os
import sys

import psutil
import pytest

from minilayup.course.grading import kernel
from minilayup.course.grading.judge import judge
from tests.course.grading.test_judge import list_passed, read_solutions

pytestmark = pytest.mark.grading

HEADROOM = 1_200_000_000  # A kernel's share of PyTorch's libraries varies by 200 MB with the other tests.
ANSWER = "answer_00_1 = 90.625"
# It stops above the headroom and waits, so that a missing limit fails the test instead of the machine.
RUNAWAY = f"import threading; kept = b'x' * {HEADROOM * 3 // 2}; threading.Event().wait()"
COMMAND = [sys.executable, "-c", RUNAWAY, str(os.getpid())]


@pytest.fixture(autouse=True)
def low_limit(monkeypatch):
    """Limit each kernel to what it uses after its first cell, which imports PyTorch, and the headroom."""
    run = kernel.Kernel.run

    def run_with_limit(self, code, seconds):
        monkeypatch.setattr(kernel, "MAX_BYTES", next(iter(self.growth.values()), 4e9) + HEADROOM)
        return run(self, code, seconds)

    monkeypatch.setattr(kernel.Kernel, "run", run_with_limit)


@pytest.mark.ci_cases("kernel", "child")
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
    result = judge("00", [cell, ANSWER])
    assert list_passed(result) == ["00.1"]
    (note,) = result.notes
    assert note.endswith("was skipped because the code exceeded the grader's memory limit of 4 GB")
    assert COMMAND not in [process.info["cmdline"] for process in psutil.process_iter(["cmdline"])]


@pytest.mark.exhaustive
def test_runaway_answer_fails_only_its_exercise():
    cells = [read_solutions("00"), f"def answer_00_2():\n    {RUNAWAY}", "check('00.2', answer_00_2)"]
    result = judge("00", cells)
    assert list_passed(result) == ["00.1", "00.3"]
    assert result.verdicts["00.2"].yours == kernel.OUT_OF_MEMORY


@pytest.mark.ci_cases("cell")
@pytest.mark.parametrize("place", ["cell", "check"])
def test_cell_that_leaves_too_little_memory_is_skipped_instead_of_a_later_answer(place):
    modest = f"'mine' not in globals() and globals().update(mine=b'x' * {HEADROOM // 2})"
    answer = {
        "cell": modest,
        "check": f"solution = answer_10_2\nanswer_10_2 = lambda *args: {modest} or solution(*args)",
    }[place]
    result = judge("10", [f"hoard = b'x' * {HEADROOM * 3 // 4}", f"{read_solutions('10')}\n{answer}"])
    assert list_passed(result) == ["10.1", "10.2", "10.3", "10.4"]
    (note,) = result.notes
    assert "“hoard = " in note


@pytest.mark.exhaustive
@pytest.mark.skipif(sys.platform != "linux", reason="Only Linux reports which memory processes share.")
def test_memory_that_processes_share_counts_once():
    cell = f"""
import multiprocessing
shared = b'x' * {HEADROOM // 3}
pool = multiprocessing.get_context('fork').Pool(6)
"""
    assert judge("00", [cell, ANSWER]).notes == []
