"""The second part of ``make soak``: start two ranks with torchrun repeatedly, inject faults and check for leaks.

Usage: ``python tests/support/soak_ranks.py [--subset] [rounds] [seed]``. A round has 16 runs, one for each method and
fault. The seed determines their order. With ``--subset``, a round has 4 runs, in which each method meets one fault.
"""

import itertools
import json
import os
import random
import signal
import sys
import tempfile
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

from forked import Forked
from ranks import TIMEOUT, format_options, free_port

RANK_RUN = str(Path(__file__).resolve().with_name("rank_run.py"))
METHODS = ["push-sum", "ddp", "average", "sync-sgd"]
FAULT_OPTIONS = {
    "none": format_options(samples=1600),
    "exception": format_options(fault="exception", victim=1),
    "kill": format_options(fault="kill", victim=1),
    "ctrl-c": format_options(fault="external", victim=1),
}


def find_processes_in(folder):
    """Return the command lines of the processes whose working directory is ``folder``."""
    commands = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # The process has exited or belongs to another user.
            if (process / "cwd").samefile(folder):
                commands.append((process / "cmdline").read_text().replace("\0", " "))
    return commands


def is_orphaned(name):
    """Return whether no process maps a file in /dev/shm. Unrelated programs create files there too."""
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if name in (process / "maps").read_text(errors="replace"):
                return False
    return os.path.exists(f"/dev/shm/{name}")


def torchrun(folder, *arguments):
    """Run torchrun in this process, as if a terminal had started it in ``folder``. Its ranks are new interpreters."""
    from torch.distributed import run

    os.setsid()
    os.chdir(folder)  # Every descendant inherits it, which identifies leaked processes.
    tempfile.tempdir = folder
    run.main(arguments)


def run_torchrun(method, fault, folder):
    """Run two ranks in ``folder``, and return torchrun's exit code and output lines."""
    arguments = ["--nproc-per-node=2", f"--master-port={free_port()}", RANK_RUN, method, *FAULT_OPTIONS[fault]]
    launcher = Forked("soak_ranks", [folder, *arguments], {"OMP_NUM_THREADS": "1", "TMPDIR": folder}, "torchrun")
    try:
        if fault == "ctrl-c":
            launcher.wait_for("ready for the fault")
            assert launcher.returncode is None, "".join(launcher.communicate(0))
            os.killpg(launcher.pid, signal.SIGINT)  # A terminal signals the whole process group.
        output = "\n".join(launcher.communicate(TIMEOUT))
    finally:
        if launcher.returncode is None:
            launcher.send_signal(signal.SIGTERM)  # After SIGKILL, torchrun could not stop its ranks.
        launcher.wait()
    return launcher.returncode, output.splitlines()


def check_run(method, fault, folder):
    """Run one case, assert that it leaks nothing, and return a description of how it ended."""
    shared_files_before = set(os.listdir("/dev/shm"))
    exit_code, lines = run_torchrun(method, fault, folder)
    reports = [json.loads(line) for line in lines if line.startswith("{")]

    leaks = {
        "processes": find_processes_in(folder),
        "files": [name for name in os.listdir(folder) if not name.startswith("torch")],  # PyTorch's caches and logs.
        "shared memory": [name for name in set(os.listdir("/dev/shm")) - shared_files_before if is_orphaned(name)],
        "threads and sockets": [report["leaks"] for report in reports if report["leaks"]],
    }
    assert not any(leaks.values()), (method, fault, leaks)
    assert (exit_code == 0) == (fault == "none"), (method, fault, "\n".join(lines))
    return f"exit code {exit_code}, ranks {sorted(report.get('error', 'finished') for report in reports)}"


def main(rounds=1, seed=0, is_subset=False):
    cases = rounds * list((zip if is_subset else itertools.product)(METHODS, FAULT_OPTIONS))
    random.Random(seed).shuffle(cases)
    start = time.perf_counter()
    outcomes = Counter()
    for method, fault in cases:
        with tempfile.TemporaryDirectory() as folder:
            outcomes[fault, check_run(method, fault, folder)] += 1

    print(f"torchrun: {len(cases)} runs in {time.perf_counter() - start:.0f} s")
    for (fault, outcome), count in sorted(outcomes.items()):
        print(f"  {fault:<10} -> {outcome:<65} {count}")


if __name__ == "__main__":
    if sys.platform == "linux":
        main(*(int(word) for word in sys.argv[1:] if word != "--subset"), is_subset="--subset" in sys.argv)
    else:
        print("torchrun: skipped, because the leak checks need /proc and /dev/shm")
