"""Helpers that keep child processes, and the processes that they start, from outliving their parent."""

from __future__ import annotations

import os
from contextlib import suppress
from multiprocessing import parent_process


def wait_for_parent_exit() -> None:
    """Block until the process that started this one has ended, even by SIGKILL or with a forkserver in between."""
    parent = parent_process()
    assert parent is not None
    parent.join()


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
    except (ProcessLookupError, PermissionError):
        return False
    return True
