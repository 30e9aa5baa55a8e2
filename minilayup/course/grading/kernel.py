"""Execution of notebook cells in a Jupyter kernel, with a time limit per cell."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import nbformat
from jupyter_client.kernelspec import KernelSpecManager
from nbclient import NotebookClient
from nbclient.exceptions import DeadKernelError
from traitlets.config import Config

from .cpu_meter import CpuMeter
from .sandbox import TAG_VARIABLE, Sandbox, kill_processes

GRACE_SECONDS = 5.0  # Time for an interrupted cell to stop before its kernel is killed.

# nbclient's log would only repeat the grader's notes.
NULL_LOGGER = logging.getLogger(__name__)
NULL_LOGGER.addHandler(logging.NullHandler())
NULL_LOGGER.propagate = False


class KernelDied(Exception):
    """An error raised when a cell crashes its kernel, or ignores an interrupt so that the kernel must be killed."""


@dataclass(frozen=True)
class CellError:
    """The reason a notebook cell failed.

    Attributes:
        exception: The name of the exception class, or None for a timeout.
        message: The exception's message, or a description of the timeout.
    """

    exception: str | None
    message: str

    def __str__(self) -> str:
        return self.message if self.exception is None else f"{self.exception}: {self.message}"


class Kernel:
    """A Jupyter kernel in a sandbox.

    Attributes:
        is_dead: Whether the kernel process has exited.
        meter: The measurement of the latest cell.
    """

    def __init__(self, client: NotebookClient, sandbox: Sandbox) -> None:
        self._client = client
        self._sandbox = sandbox
        self.is_dead = False
        self.meter = CpuMeter(client.km.provisioner.pid)  # type: ignore[union-attr]

    def run(self, code: str, seconds: float) -> CellError | None:
        """Run a cell for at most ``seconds`` and return its error, or None if it succeeded.

        Raises:
            KernelDied: If the cell terminated the kernel or could not be interrupted.
        """
        cell = nbformat.v4.new_code_cell(code)
        self._client.nb.cells = [cell]
        self._client.timeout = math.ceil(seconds)

        watchdog = threading.Timer(seconds + GRACE_SECONDS, kill_processes, [self._sandbox.environment[TAG_VARIABLE]])
        watchdog.start()
        start = time.monotonic()
        try:
            with self.meter:
                self._client.execute_cell(cell, 0)
        except DeadKernelError:
            self.is_dead = True
            if watchdog.finished.is_set():
                raise KernelDied("the code did not stop at its time limit") from None
            raise KernelDied("the code terminated the kernel") from None
        finally:
            watchdog.cancel()

        # Detect timeouts by the clock, because reporting the KeyboardInterrupt may itself have been interrupted.
        if time.monotonic() - start >= seconds:
            return CellError(None, f"the code ran for more than {seconds:g} seconds")
        for output in cell.outputs:
            if output.output_type == "error":
                return CellError(output.ename, output.evalue)
        return None


@contextmanager
def start_kernel(sandbox: Sandbox) -> Iterator[Kernel]:
    """Start a kernel of this interpreter in the sandbox's working directory and shut it down on exit."""
    # IPC avoids port conflicts between kernels that start at the same time.
    config = Config({"KernelManager": {"transport": "ipc", "ip": str(sandbox.folder / "kernel")}})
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
    client.create_kernel_manager().kernel_spec_manager = KernelSpecManager(kernel_dirs=[])
    with client.setup_kernel(cwd=str(sandbox.work), env=sandbox.environment):
        yield Kernel(client, sandbox)
