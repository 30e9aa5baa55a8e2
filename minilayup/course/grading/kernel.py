"""Execution of notebook cells in a Jupyter kernel, with a time limit per cell and limits on memory and files."""

import logging
import math
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

import nbformat
from jupyter_client.kernelspec import KernelSpecManager
from nbclient import NotebookClient
from nbclient.exceptions import DeadKernelError
from traitlets.config import Config

from .watchdog import Watchdog, measure_files
from .workspace import Workspace

GRACE_SECONDS = 5.0  # Time for an interrupted cell to stop before its kernel is killed.

# nbclient's log would only repeat the grader's notes.
NULL_LOGGER = logging.getLogger(__name__)
NULL_LOGGER.addHandler(logging.NullHandler())
NULL_LOGGER.propagate = False


class KernelDied(Exception):
    """An error raised when a cell crashes its kernel, ignores an interrupt or uses too much memory or disk space."""


class Kernel:
    """A Jupyter kernel in a workspace, whose processes may use ``memory`` gigabytes."""

    def __init__(self, client: NotebookClient, workspace: Workspace, memory: float) -> None:
        self._client = client
        self._workspace = workspace
        self._memory = memory
        self.exclude_files()

    def run(self, code: str, seconds: float) -> str:
        """Run a cell for at most ``seconds`` and return its error, or "" if it succeeded.

        Raises:
            KernelDied: If the cell terminated the kernel, could not be interrupted or exceeded another limit.
        """
        cell = nbformat.v4.new_code_cell(code)
        self._client.nb.cells = [cell]
        self._client.timeout = math.ceil(seconds)

        deadline = time.monotonic() + seconds
        watchdog = Watchdog(self._workspace, self._memory, seconds + GRACE_SECONDS, self._initial_bytes)
        try:
            with watchdog:
                self._client.execute_cell(cell, 0)
        except DeadKernelError:
            raise KernelDied(watchdog.failure or "the code terminated the kernel") from None
        if watchdog.failure:
            raise KernelDied(watchdog.failure)

        # Detect timeouts by the clock, because reporting the KeyboardInterrupt may itself have been interrupted.
        if time.monotonic() >= deadline:
            return f"the code ran for more than {seconds:g} seconds"
        for output in cell.outputs:
            if output.output_type == "error":
                return f"{output.ename}: {output.evalue}"
        return ""

    def exclude_files(self) -> None:
        """Keep the workspace's present files, such as the submitted ones, from counting toward its disk limit."""
        self._initial_bytes = measure_files(self._workspace.folder)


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
    if workspace.is_confined:
        spec.interrupt_mode = "message"  # A signal would end bubblewrap instead.

    # With the grader's streams, a submission could write to the terminal, or read a log of the other grades.
    silent = subprocess.DEVNULL
    with client.setup_kernel(cwd=str(workspace.work), env=workspace.environment, stdout=silent, stderr=silent):
        yield Kernel(client, workspace, memory)
