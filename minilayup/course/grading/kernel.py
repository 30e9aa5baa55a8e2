"""Cells run as Jupyter runs them, by nbclient, and end when their time is over."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

import nbformat
from nbclient import NotebookClient
from nbclient.exceptions import DeadKernelError
from traitlets.config import Config

from .sandbox import MARK, Sandbox, end

GRACE = 5.0  # seconds in which a cell that was interrupted has to end
QUIET = logging.getLogger(__name__)  # nbclient writes there what a note tells the instructor
QUIET.addHandler(logging.NullHandler())
QUIET.propagate = False


class Gone(Exception):
    """A cell has ended its kernel, or had to be ended with it; the text says which."""


class Kernel:
    """A Jupyter kernel in a sandbox.

    Attributes:
        gone: whether it can run no more cells.
    """

    def __init__(self, client: NotebookClient, place: Sandbox) -> None:
        self._client, self._place, self.gone = client, place, False

    def run(self, code: str, seconds: float) -> str:
        """Run a cell: what it ended with, such as ``"NameError: name 'x' is not defined"``, or "".

        Raises: `Gone` if no kernel is left, because the cell has ended it, or could not be interrupted in time.
        """
        cell = nbformat.v4.new_code_cell(code)
        self._client.nb.cells = [cell]
        self._client.timeout = math.ceil(seconds)
        deaf = threading.Timer(seconds + GRACE, end, [self._place.environment[MARK]])
        deaf.start()
        start = time.monotonic()
        try:
            self._client.execute_cell(cell, 0)
        except DeadKernelError:
            self.gone = True
            late = deaf.finished.is_set()
            raise Gone("it did not stop when its time was over" if late else "it ended Python") from None
        finally:
            deaf.cancel()
        if time.monotonic() - start >= seconds:  # the KeyboardInterrupt itself may have been interrupted
            return f"it took more than {seconds:g} seconds"
        return next((f"{out.ename}: {out.evalue}" for out in cell.outputs if out.output_type == "error"), "")


@contextmanager
def kernel(place: Sandbox) -> Iterator[Kernel]:
    """A kernel that works in ``place.work``."""
    config = Config({"KernelManager": {"transport": "ipc", "ip": str(place.folder / "kernel")}})  # no port, no clash
    client = NotebookClient(
        nbformat.v4.new_notebook(), kernel_name="python3", allow_errors=True, interrupt_on_timeout=True, config=config,
        log=QUIET, startup_timeout=120, iopub_timeout=10, shutdown_kernel="immediate",
    )  # fmt: skip
    with client.setup_kernel(cwd=str(place.work), env=place.environment):
        yield Kernel(client, place)
