"""Helpers that keep child processes, the processes that they start, and their files from outliving their parent."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from multiprocessing import parent_process
from typing import NoReturn

CLEANUP_SCRIPT = """
import os, signal, sys
signal.signal(signal.SIGTERM, signal.SIG_IGN)  # SLURM signals every process of a job.
os.read(0, 1)  # Returns when the owner of the folder has died.
import shutil
os.rename(sys.argv[1], sys.argv[1] + "-orphaned")  # A child that still runs must not add a file meanwhile.
shutil.rmtree(sys.argv[1] + "-orphaned")
"""


@contextmanager
def make_temporary_folder(parent: str | None = None) -> Iterator[str]:
    """Create a temporary folder that is deleted even if a signal kills this process and its whole process group."""
    folder = tempfile.TemporaryDirectory(prefix="minilayup-", dir=parent, ignore_cleanup_errors=True)
    command = [sys.executable, "-I", "-S", "-c", CLEANUP_SCRIPT, folder.name]
    with subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True) as cleaner:
        try:
            yield folder.name
        finally:
            folder.cleanup()
            cleaner.kill()


def wait_for_parent_exit() -> None:
    """Block until the process that started this one has ended, even by SIGKILL or with a forkserver in between."""
    parent = parent_process()
    assert parent is not None
    parent.join()


def exit_with_parent() -> NoReturn:
    """Wait until the parent has died or freed this process, then exit, so that no orphan keeps running."""
    wait_for_parent_exit()
    os._exit(1)


def describe_exit(code: int | None) -> str:
    """Describe the unexpected end of a process, given its ``exitcode``."""
    return f"was killed by signal {-code}" if code and code < 0 else f"exited unexpectedly (exit code {code})"


def signal_group(leader: int, number: int) -> None:
    """Send a signal to the process group that ``leader`` leads, or to that process alone if it has no group yet."""
    with suppress(ProcessLookupError, PermissionError):  # macOS raises the latter if only zombies are left.
        try:
            os.killpg(leader, number)
        except ProcessLookupError:
            os.kill(leader, number)


def is_running(pid: int) -> bool:
    """Return whether a process of this user exists. It need not be a child of the caller."""
    try:
        os.kill(pid, 0)
    except ProcessLookupError, PermissionError:
        return False
    return True
