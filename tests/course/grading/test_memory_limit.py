"""Tests that a notebook that uses too much memory loses only the cell or the answer that is at fault."""

import sys

import pytest

from minilayup.course.grading import kernel
from minilayup.course.grading.judge import judge
from tests.course.grading.test_judge import list_passed, read_solutions

pytestmark = pytest.mark.grading

HEADROOM = 600_000_000
ANSWER = "answer_00_1 = 90.625"
# It stops at twice the headroom and waits, so that a missing limit fails the test instead of the machine.
RUNAWAY = f"import threading; kept = b'x' * {2 * HEADROOM}; threading.Event().wait()"
COMMAND = [sys.executable, "-c", RUNAWAY]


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


@pytest.mark.exhaustive
def test_runaway_answer_fails_only_its_exercise():
    cells = [read_solutions("00"), f"def answer_00_2():\n    {RUNAWAY}", "check('00.2', answer_00_2)"]
    result = judge("00", cells)
    assert list_passed(result) == ["00.1", "00.3"]
    assert result.verdicts["00.2"].yours == kernel.OUT_OF_MEMORY


@pytest.mark.ci_cases("cell")
@pytest.mark.parametrize("place", ["cell", "check"])
def test_cell_that_leaves_too_little_memory_is_skipped_instead_of_a_later_answer(place):
    modest = f"globals().update(mine=b'x' * {HEADROOM // 2})"
    answer = {
        "cell": modest,
        "check": f"solution = answer_00_2\nanswer_00_2 = lambda: {modest} or solution()",
    }[place]
    result = judge("00", [f"hoard = b'x' * {HEADROOM * 2 // 3}", f"{read_solutions('00')}\n{answer}"])
    assert list_passed(result) == ["00.1", "00.2", "00.3"]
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
