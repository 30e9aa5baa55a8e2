"""Execution of notebook cells in a Jupyter kernel, with a time limit per cell and a memory limit."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

import nbformat
import psutil
from jupyter_client.kernelspec import KernelSpecManager
from nbclient import NotebookClient
from nbclient.exceptions import DeadKernelError
from traitlets.config import Config

from .cpu_meter import CpuMeter
from .sandbox import TAG_VARIABLE, Sandbox, iter_processes, kill_processes

GRACE_SECONDS = 5.0  # Time for an interrupted cell to stop before its kernel is killed.
POLL_SECONDS = 0.25
MAX_BYTES = 4e9  # The memory for all processes of a notebook. No lesson needs more than 1.2 GB.
OUT_OF_MEMORY = f"the code exceeded the grader's memory limit of {MAX_BYTES / 1e9:g} GB"

# nbclient's log would only repeat the grader's notes.
NULL_LOGGER = logging.getLogger(__name__)
NULL_LOGGER.addHandler(logging.NullHandler())
NULL_LOGGER.propagate = False


class KernelDied(Exception):
    """An error raised when a cell crashes its kernel, ignores an interrupt or exceeds the memory limit."""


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
        failure: The reason why the kernel process has exited, or "" while it runs.
        growth: The bytes of memory that each cell has added, by its source.
        meter: The measurement of the latest cell.
    """

    def __init__(self, client: NotebookClient, sandbox: Sandbox) -> None:
        self._client = client
        self._tag = sandbox.environment[TAG_VARIABLE]
        self.failure = ""
        self.growth: Counter[str] = Counter()
        self.meter = CpuMeter(client.km.provisioner.pid)  # type: ignore[union-attr]

    def run(self, code: str, seconds: float) -> CellError | None:
        """Run a cell for at most ``seconds`` and return its error, or None if it succeeded.

        Raises:
            KernelDied: If the cell terminated the kernel, could not be interrupted or exceeded the memory limit.
        """
        cell = nbformat.v4.new_code_cell(code)
        self._client.nb.cells = [cell]
        self._client.timeout = math.ceil(seconds)

        finished = threading.Event()
        deadline = time.monotonic() + seconds
        watchdog = threading.Thread(target=self._watch, args=(code, deadline + GRACE_SECONDS, finished))
        watchdog.start()
        try:
            with self.meter:
                self._client.execute_cell(cell, 0)
        except DeadKernelError:
            self.failure = self.failure or "the code terminated the kernel"
        finally:
            finished.set()
            watchdog.join()
        if self.failure:
            raise KernelDied(self.failure)

        # Detect timeouts by the clock, because reporting the KeyboardInterrupt may itself have been interrupted.
        if time.monotonic() >= deadline:
            return CellError(None, f"the code ran for more than {seconds:g} seconds")
        for output in cell.outputs:
            if output.output_type == "error":
                return CellError(output.ename, output.evalue)
        return None

    def _watch(self, code: str, deadline: float, finished: threading.Event) -> None:
        """Measure the memory during and after a cell, and kill the notebook's processes if it exceeds a limit."""
        has_ended = False
        while not has_ended and not self.failure:
            has_ended = finished.wait(POLL_SECONDS)
            used = self._measure_memory()
            self.growth[code] += used - self.growth.total()
            if used > MAX_BYTES:
                self.failure = OUT_OF_MEMORY
            elif not has_ended and time.monotonic() > deadline:
                self.failure = "the code did not stop at its time limit"
        if self.failure:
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
