"""Neither a worker that waits for its peers at startup nor the temporary folder outlives its run."""

import os
import signal
import tempfile
import threading
import time
from contextlib import suppress
from multiprocessing import current_process, parent_process
from multiprocessing.connection import wait
from pathlib import Path

import fault_task
import pytest
from forked import Forked

import minilayup as lu

TIMEOUT = 60


class Stall:
    """A model's attribute that keeps worker 0 from joining the process group, in which worker 1 then waits.

    Worker 1 keeps a FIFO open, whose end tells the test that the worker has exited, even if nobody reaps it.
    """

    def __init__(self, folder):
        self.folder = folder

    def __setstate__(self, state):
        vars(self).update(state)
        if current_process().name == "minilayup-0":
            while not any(path.stat().st_size for path in self.folder.glob("minilayup-*/store")):
                parent_process().join(0.01)
            (self.folder / "fifo").write_text(f"{os.getpid()} {os.getppid()}")
            signal.pause()
        elif current_process().name == "minilayup-1":
            (self.folder / "pid").write_text(str(os.getpid()))
            os.open(self.folder / "fifo", os.O_WRONLY)


def main(folder):
    tempfile.tempdir = folder
    model = fault_task.task().model()
    model.stall = Stall(Path(folder))
    task = fault_task.task()
    try:
        lu.train(lu.Task(model, task.train, task.test, task.loss), lu.SyncSGD(2), samples=64, engine="processes")
    except lu.WorkerLost:
        threading.Event().wait()  # Like a notebook, keep the traceback and thereby the run's objects.


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["parent", "fork server"])
def test_waiting_worker_exits_when_its_peer_and_another_process_are_killed(victim, tmp_path):
    os.mkfifo(tmp_path / "fifo")
    parent = Forked(__name__, [str(tmp_path)], {})
    with open(tmp_path / "fifo", "rb", buffering=0) as fifo:
        try:
            peer, server = map(int, fifo.read(100).split())
            os.kill(parent.pid if victim == "parent" else server, signal.SIGKILL)
            with suppress(ProcessLookupError):
                os.kill(peer, signal.SIGKILL)
            has_exited = wait([fifo], TIMEOUT)
            if not has_exited:
                os.kill(int((tmp_path / "pid").read_text()), signal.SIGKILL)
        finally:
            parent.kill()
            parent.wait()
    assert has_exited
    if victim == "parent":
        assert_folder_disappears(tmp_path)


def assert_folder_disappears(parent):
    deadline = time.monotonic() + TIMEOUT
    while list(parent.glob("minilayup-*")):
        assert time.monotonic() < deadline
        time.sleep(0.01)


def train_until_signal(folder, number):
    os.setpgid(0, 0)
    tempfile.tempdir = folder

    def watch(progress):
        assert list(Path(folder).glob("minilayup-*/store"))
        os.killpg(0, number)

    lu.train(fault_task.task(), lu.SyncSGD(2), seconds=600, engine="processes", watch=watch, progress=False)


@pytest.mark.ci_cases("SIGKILL")
@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGKILL], ids=lambda number: number.name)
def test_folder_is_removed_if_a_signal_ends_the_whole_job(number, tmp_path):
    job = Forked(__name__, [str(tmp_path), number], {}, entry="train_until_signal")
    job.wait()
    assert job.returncode == -number
    assert_folder_disappears(tmp_path)
