"""Enforcement of the limits on the time, the memory and the files of a workspace's processes."""

import math
import os
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Self

import psutil

from .workspace import TAG_VARIABLE, Workspace, iter_processes, kill_processes

POLL_SECONDS = 0.25
BLOCK_BYTES = 4096  # Even an empty file uses an inode and a directory entry.


class Watchdog:
    """A context that kills a workspace's processes if they exceed a limit during the block or at its end.

    Args:
        workspace: The workspace.
        memory: The gigabytes of memory that its processes may use.
        seconds: The time after which they are killed.
        initial_bytes: The size of the workspace's files that do not count toward its disk limit. Default: all that it
            has now.

    Attributes:
        failure: The limit that was exceeded, or "".
    """

    def __init__(self, workspace: Workspace, memory: float, seconds: float, initial_bytes: float | None = None) -> None:
        self.failure = ""
        self._workspace = workspace
        self._tag = workspace.environment[TAG_VARIABLE]
        self._memory = memory
        self._deadline = time.monotonic() + seconds
        self._initial_bytes = measure_files(workspace.folder) if initial_bytes is None else initial_bytes
        self._finished = threading.Event()
        self._thread = threading.Thread(target=self._watch)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._finished.set()
        self._thread.join()

    def _watch(self) -> None:
        has_ended = False
        while not has_ended and not self.failure:
            has_ended = self._finished.wait(POLL_SECONDS)
            processes = set(iter_processes(self._tag))
            written = measure_files(self._workspace.folder, processes) - self._initial_bytes
            if written >= self._workspace.disk:
                self.failure = f"the code exceeded the grader's disk limit of {self._workspace.disk / 1e9:.2g} GB"
            elif _measure_memory(processes) > 1e9 * self._memory:
                self.failure = f"the code exceeded the grader's memory limit of {self._memory:g} GB"
            elif not has_ended and time.monotonic() > self._deadline:
                self.failure = "the code did not stop at its time limit"
        if self.failure:
            kill_processes(self._tag)


def _measure_memory(processes: Iterable[psutil.Process]) -> int:
    """Return the bytes that the processes use."""
    used = 0
    for process in processes:
        with suppress(psutil.Error):  # The process has just ended.
            # Only Linux reports the proportional set size, which counts memory that ranks share once.
            used += process.memory_full_info().pss if psutil.LINUX else process.memory_info().rss
    return used


def measure_files(folder: Path, processes: Iterable[psutil.Process] = ()) -> float:
    """Return the bytes of a folder's files, and on Linux of the deleted ones that the processes still have open.

    It is infinite if a subfolder cannot be read, because that could hide any amount.
    """
    errors: list[OSError] = []
    files = {}
    for parent, folders, names in os.walk(folder, onerror=errors.append):
        for name in folders + names:
            try:
                status = os.lstat(os.path.join(parent, name))
            except OSError as error:
                errors.append(error)
            else:
                files[status.st_dev, status.st_ino] = status
    if not all(isinstance(error, FileNotFoundError | NotADirectoryError) for error in errors):
        return math.inf

    for process in processes:
        for descriptor in Path(f"/proc/{process.pid}/fd").glob("*"):
            with suppress(OSError):  # It has just been closed.
                status = descriptor.stat()
                if status.st_nlink == 0:
                    files[status.st_dev, status.st_ino] = status
    # Space can be reserved beyond the end of a file.
    return sum(max(status.st_size, 512 * status.st_blocks, BLOCK_BYTES) for status in files.values())
