"""Execution of notebook cells in a Jupyter kernel, with a time limit per cell and a memory limit."""

import logging
import math
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import nbformat
import psutil
from jupyter_client.kernelspec import KernelSpecManager
from nbclient import NotebookClient
from nbclient.exceptions import DeadKernelError
from traitlets.config import Config

from .workspace import TAG_VARIABLE, Workspace, iter_processes, kill_processes

GRACE_SECONDS = 5.0  # Time for an interrupted cell to stop before its kernel is killed.
POLL_SECONDS = 0.25

# nbclient's log would only repeat the grader's notes.
NULL_LOGGER = logging.getLogger(__name__)
NULL_LOGGER.addHandler(logging.NullHandler())
NULL_LOGGER.propagate = False


class KernelDied(Exception):
    """An error raised when a cell crashes its kernel, ignores an interrupt or exceeds the memory limit."""


class Kernel:
    """A Jupyter kernel in a workspace, whose processes may use ``memory`` gigabytes."""

    def __init__(self, client: NotebookClient, workspace: Workspace, memory: float) -> None:
        self._client = client
        self._tag = workspace.environment[TAG_VARIABLE]
        self._memory = memory
        self._failure = ""  # The reason why the kernel process has exited.

    def run(self, code: str, seconds: float) -> str:
        """Run a cell for at most ``seconds`` and return its error, or "" if it succeeded.

        Raises:
            KernelDied: If the cell terminated the kernel, could not be interrupted or exceeded the memory limit.
        """
        cell = nbformat.v4.new_code_cell(code)
        self._client.nb.cells = [cell]
        self._client.timeout = math.ceil(seconds)

        finished = threading.Event()
        deadline = time.monotonic() + seconds
        watchdog = threading.Thread(target=self._watch, args=(deadline + GRACE_SECONDS, finished))
        watchdog.start()
        try:
            self._client.execute_cell(cell, 0)
        except DeadKernelError:
            self._failure = self._failure or "the code terminated the kernel"
        finally:
            finished.set()
            watchdog.join()
        if self._failure:
            raise KernelDied(self._failure)

        # Detect timeouts by the clock, because reporting the KeyboardInterrupt may itself have been interrupted.
        if time.monotonic() >= deadline:
            return f"the code ran for more than {seconds:g} seconds"
        for output in cell.outputs:
            if output.output_type == "error":
                return f"{output.ename}: {output.evalue}"
        return ""

    def _watch(self, deadline: float, finished: threading.Event) -> None:
        """Measure the memory during and after a cell, and kill the notebook's processes if it exceeds a limit."""
        has_ended = False
        while not has_ended and not self._failure:
            has_ended = finished.wait(POLL_SECONDS)
            if self._measure_memory() > 1e9 * self._memory:
                self._failure = f"the code exceeded the grader's memory limit of {self._memory:g} GB"
            elif not has_ended and time.monotonic() > deadline:
                self._failure = "the code did not stop at its time limit"
        if self._failure:
            kill_processes(self._tag)

    def _measure_memory(self) -> int:
        """Return the bytes that the notebook's processes use."""
        used = 0
        for process in set(iter_processes(self._tag)):
            with suppress(psutil.Error):  # The process has just ended.
                # Only Linux reports the proportional set size, which counts memory that ranks share once.
                used += process.memory_full_info().pss if psutil.LINUX else process.memory_info().rss
        return used


@contextmanager
def start_kernel(workspace: Workspace, memory: float) -> Iterator[Kernel]:
    """Start a kernel of this interpreter in the workspace's working directory and shut it down on exit."""
    # IPC avoids port conflicts between kernels that start at the same time.
    path = str(workspace.folder / "kernel")
    config = Config({"KernelManager": {"transport": "ipc", "ip": path, "connection_file": f"{path}.json"}})
    client = NotebookClient(
        nbformat.v4.new_notebook(),
        kernel_name="python3",
        allow_errors=True,
        interrupt_on_timeout=True,
        config=config,
        log=NULL_LOGGER,
        startup_timeout=120,
        iopub_timeout=10,
        shutdown_kernel="immediate",
    )
    # Without kernel folders, "python3" is ipykernel on `sys.executable`, whichever kernels the user has installed.
    manager = client.create_kernel_manager()
    manager.kernel_spec_manager = KernelSpecManager(kernel_dirs=[])
    spec = manager.kernel_spec
    assert spec is not None
    spec.argv = [*workspace.prefix, sys.executable, *spec.argv[1:]]
    if workspace.prefix:
        spec.interrupt_mode = "message"  # A signal would end bubblewrap instead.

    # With the grader's streams, a submission could write to the terminal, or read a log of the other grades.
    silent = subprocess.DEVNULL
    with client.setup_kernel(cwd=str(workspace.work), env=workspace.environment, stdout=silent, stderr=silent):
        yield Kernel(client, workspace, memory)
