"""Tests that a submission cannot fill the disk, and that a terminated grader leaves nothing behind."""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from minilayup.course.grading.judge import judge
from minilayup.course.grading.watchdog import Watchdog
from minilayup.course.grading.workspace import create_workspace, iter_processes
from tests.course.grading.harness import Course, make_notebook
from tests.course.grading.test_judge import list_passed

LIMIT = 2 * 10**7
WAIT = "import threading; threading.Event().wait()"
WRITERS = {
    "files": "for k in range(3): open(f'{k}.pt', 'wb').write(bytes(10**7))",
    "log": "with open('log', 'wb') as file:\n    for _ in range(30): file.write(bytes(10**6))",
    "deleted": "import tempfile\nkept = [tempfile.TemporaryFile() for _ in range(3)]\n"
    "for file in kept: file.write(bytes(10**7))",
    "empty": "for k in range(6000): open(str(k), 'w').close()",
}


@pytest.fixture
def small_limit(monkeypatch):
    monkeypatch.setattr("minilayup.course.grading.workspace.MAX_DISK_BYTES", LIMIT)


@pytest.mark.parametrize("writer", WRITERS)
def test_process_that_writes_too_much_is_killed(small_limit, writer):
    with create_workspace(is_confined=False) as workspace, Watchdog(workspace, 4, 100) as watchdog:
        command = [*workspace.prefix, sys.executable, "-c", f"{WRITERS[writer]}\n{WAIT}"]
        subprocess.run(command, cwd=workspace.work, env=workspace.environment, capture_output=True)
        assert max((file.stat().st_size for file in workspace.work.iterdir()), default=0) <= LIMIT
    assert watchdog.failure == "the code exceeded the grader's disk limit of 0.02 GB"


def test_limit_leaves_most_of_a_nearly_full_disk_free(monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda folder: SimpleNamespace(free=4 * 512 * 1000))
    with create_workspace(is_confined=False) as workspace:
        assert workspace.disk == 512 * 1000


@pytest.mark.grading
def test_only_the_cell_that_exceeds_the_limit_stops_and_submitted_files_do_not_count(small_limit, tmp_path):
    (tmp_path / "data.bin").write_bytes(bytes(2 * LIMIT))
    runaway = WRITERS["files"].replace("{k}.pt", "/tmp/{k}.pt")
    result = judge("00", [runaway, "open('mine', 'wb').write(bytes(10**7))\nanswer_00_1 = 90.6"], tmp_path)
    assert list_passed(result) == ["00.1"]
    (note,) = result.notes
    assert note.endswith("was skipped because the code exceeded the grader's disk limit of 0.02 GB")


@pytest.mark.grading
@pytest.mark.exhaustive
@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGTERM], ids=["hang-up", "kill"])
def test_signal_cleans_up_as_ctrl_c_does(tmp_path, number):
    course = Course(tmp_path)
    course.put_zip("in.zip", {"Anna Berg/a.ipynb": make_notebook(f"open('started', 'w')\n{WAIT}\nanswer_00_1 = 1")})
    command = [sys.executable, "-m", "minilayup", "course", "grade", tmp_path / "in.zip", "--out", course.out]
    default = {"preexec_fn": lambda: signal.signal(number, signal.SIG_DFL)}  # The tests may run under nohup.
    with tempfile.TemporaryDirectory() as temporary:
        with subprocess.Popen(command, env=os.environ | {"TMPDIR": temporary}, **default) as grader:
            while grader.poll() is None and not list(Path(temporary).glob("*/work/started")):
                time.sleep(0.05)
            grader.send_signal(number)
        assert (grader.returncode, os.listdir(temporary)) == (128 + number, [])
    assert not list(iter_processes(f"{grader.pid}-"))
    assert (course.out / "points.csv").exists()
