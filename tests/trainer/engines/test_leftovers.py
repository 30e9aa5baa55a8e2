"""However a run or a launch ends, it leaves nothing in shared memory or the temporary folder."""

import gc
import multiprocessing.util
import os
import signal
import sys
import tempfile
import threading
from contextlib import nullcontext
from pathlib import Path

import fault_run
import pytest
import torch
from forked import Forked
from ranks import TIMEOUT
from torch.multiprocessing.spawn import ProcessRaisedException

import minilayup as lu

from .test_orphans import assert_folder_disappears

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="lists /dev/shm")


def list_shared_memory():
    """Return the shared memory that this process has created and that has a name or is still mapped."""
    gc.collect()
    prefix = f"/dev/shm/torch_{os.getpid()}_"
    mapped = {word for word in Path("/proc/self/maps").read_text().split() if word.startswith(prefix)}
    return mapped | {str(path) for path in Path("/dev/shm").iterdir() if str(path).startswith(prefix)}


def end_rank(ending, data, parent):
    if os.environ["RANK"] == "0" and ending != "return":
        threading.Event().wait()  # The launcher ends this rank.
    match ending:
        case "raise":
            raise KeyError("oh")
        case "kill":
            signal.raise_signal(signal.SIGKILL)
        case "interrupt":
            os.kill(parent, signal.SIGINT)
            threading.Event().wait()
    return data.sum().item()


def launch(ending):
    error = {"raise": ProcessRaisedException, "kill": lu.WorkerLost, "interrupt": KeyboardInterrupt}.get(ending)
    with pytest.raises(error) if error else nullcontext():
        lu.launch(end_rank, 2, ending, torch.ones(1000), os.getpid())


def train(ending):
    outcome = fault_run._train("average", ending, worker=1 if ending == "exception" else None)
    assert outcome.get("error") == {"exception": "ProgramError", "sigint": "KeyboardInterrupt"}.get(ending)
    Path(tempfile.gettempdir(), "faulted").unlink(missing_ok=True)


def main(strategy, function, ending, folder):
    os.setpgid(0, 0)
    multiprocessing.util.get_temp_dir()  # It lasts until Python exits.
    torch.multiprocessing.set_sharing_strategy(strategy)
    torch.zeros(1).share_memory_()  # So does the folder of PyTorch's shared memory manager.
    tempfile.tempdir = folder
    globals()[function](ending)
    print(sorted(list_shared_memory()), os.listdir(folder))


@pytest.mark.slow
@pytest.mark.ci_cases("train-kill-file_system", "launch-raise-*")
@pytest.mark.parametrize("strategy", ["file_descriptor", "file_system"])
@pytest.mark.parametrize(
    ("function", "ending"),
    [
        *(("launch", ending) for ending in ("return", "raise", "kill", "interrupt")),
        *(("train", ending) for ending in ("stop", "exception", "kill", "sigint")),
    ],
)
def test_nothing_is_left(strategy, function, ending, tmp_path):
    job = Forked(__name__, [strategy, function, ending, str(tmp_path)], {})
    stdout, stderr = job.communicate(TIMEOUT)
    assert stdout == "[] []\n", stderr


def launch_repeatedly():
    torch.multiprocessing.set_sharing_strategy("file_system")
    data = torch.zeros(1).share_memory_()
    for _ in range(3):
        lu.launch(torch.Tensor.add_, 1, data, 1)
    print(data.item(), len(list_shared_memory()), end=" ")
    del data
    print(len(list_shared_memory()))


@pytest.mark.slow
def test_shared_tensor_has_its_file_as_long_as_it_exists():
    stdout, stderr = Forked(__name__, [], {}, entry="launch_repeatedly").communicate(TIMEOUT)
    assert stdout == "3.0 1 0\n", stderr


def launch_until_killed(folder):
    tempfile.tempdir = folder
    lu.launch(os.kill, 1, os.getpid(), signal.SIGKILL)


@pytest.mark.slow
def test_killed_launcher_leaves_no_folder(tmp_path):
    job = Forked(__name__, [str(tmp_path)], {}, entry="launch_until_killed")
    job.wait()
    assert job.returncode == -signal.SIGKILL
    assert_folder_disappears(tmp_path)
