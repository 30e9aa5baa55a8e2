"""Tests for the process pool."""

import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import Future
from pathlib import Path

import pytest

from minilayup.experiments.parallel import iter_completed, map_in_processes


def test_closed_pool_leaves_no_process_or_thread():
    before = set(multiprocessing.active_children()), set(threading.enumerate())
    results = map_in_processes(time.sleep, [0, 3600])
    assert next(results) == (0, None)
    results.close()
    assert set(multiprocessing.active_children()) <= before[0]
    assert set(threading.enumerate()) <= before[1]


@pytest.mark.skipif(os.name != "posix", reason="Sending a signal to a thread requires POSIX.")
def test_sigint_delivered_to_another_thread_interrupts_the_wait(default_sigint_handler):
    has_started = threading.Event()

    def interrupt():
        has_started.wait()  # An earlier signal would interrupt start() instead.
        signal.pthread_kill(threading.get_ident(), signal.SIGINT)

    thread = threading.Thread(target=interrupt)
    thread.start()
    with pytest.raises(KeyboardInterrupt):
        has_started.set()
        next(iter_completed([Future()]))
    thread.join()


STALLED_COMPARISON = """
import multiprocessing
import threading

import torch

import minilayup as lu


def stall_in_pool(model, batch):
    if multiprocessing.parent_process():
        print("training", flush=True)
        threading.Event().wait()
    return model(batch).mean()


torch.multiprocessing.set_sharing_strategy("file_system")
task = lu.Task(torch.nn.Linear(4, 1), torch.ones(64, 4), torch.ones(64, 4), stall_in_pool)
lu.compare(task, [lu.SGD()], samples=64, lr=0.1, engine="virtual", cache="cache", progress=False)
"""


@pytest.mark.ci_cases("kill-SIGKILL")
@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="The test reads /dev/shm.")
@pytest.mark.parametrize(("kill", "name"), [("killpg", "SIGTERM"), ("kill", "SIGKILL")])
def test_killed_comparison_leaves_no_data(kill, name, tmp_path, tmp_path_factory):
    folder = tmp_path_factory.mktemp("t")
    options = {"cwd": tmp_path, "env": os.environ | {"TMPDIR": str(folder)}, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", STALLED_COMPARISON], start_new_session=True, **options) as job:
        line = job.stdout.readline()
        getattr(os, kill)(job.pid, getattr(signal, name))
        job.stdout.read()  # The process that deletes the temporary folder holds the pipe until it is done.
    assert line.startswith("training")
    assert not [path for path in folder.rglob("*") if path.is_file()]
    assert not list(Path("/dev/shm").glob(f"torch_{job.pid}_*"))
