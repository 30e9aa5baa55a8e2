"""The start of loading processes: the choice of the start method, and what they receive.

On Linux they fork, so they see the program exactly as the caller does. That includes a notebook's classes, lambdas,
and the variables that a script has set in imported modules, and it copies no data. A dataset must still be picklable,
which rules out those with connections or threads, which do not survive a fork.

With any other start method, the processes receive a copy of the dataset and of the script's code that it uses. They
never import the script, so it needs no ``__main__`` guard.
"""

import ctypes
import multiprocessing
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from multiprocessing.queues import Queue, SimpleQueue
from multiprocessing.sharedctypes import SynchronizedBase
from multiprocessing.synchronize import Condition, SemLock
from typing import Any

import numpy as np
import torch

from ..data.loaders import WorkerOptions
from ..data.samples import Rows
from ..errors import warn
from ..host.process_state import get_worker_environment
from ..host.shared_payload import PayloadPickler, SharedPayload
from ..host.spawning import StartArgument, check_system, hide_main_module
from .prefetcher import Prefetcher
from .processes import LoadingProcesses
from .responder import Request, confirm_start, initialize

START_TIMEOUT = 60.0  # Seconds for the processes to receive the dataset, not counting the worker_init_fn.


@contextmanager
def load_in_processes(
    rows: Rows, seed: int, pinned_for: torch.device | None = None, is_saved: bool = False, at_least: int = 1
) -> Iterator[Rows]:
    """Yield a copy of a dataset that is read by its loader's processes, or the dataset itself if it has none.

    If the processes cannot start, the dataset is read by the caller as with ``num_workers=0``, after a warning.

    Args:
        rows: The dataset.
        seed: As in `LoadingProcesses`.
        pinned_for: The GPU that the batches are for, if any. It matters only with the loader's ``pin_memory``.
        is_saved: As in `Responder`.
        at_least: The lowest number of processes.
    """
    options = rows._worker_options
    if options is None:
        yield rows
        return

    options = replace(options, num_workers=max(options.num_workers, at_least))
    with ExitStack() as cleanup:
        try:
            processes = _start(rows, options, seed, pinned_for if options.pin_memory else None, is_saved)
        except Exception as error:
            warn(
                f"The DataLoader's num_workers has no effect, because its dataset cannot be passed to other processes "
                f"({type(error).__name__}: {error}). Samples are loaded one at a time. Open files and connections on "
                "first use, and leave them out in __getstate__. If the dataset is safe to fork as it is, pass "
                "multiprocessing_context='fork'."
            )
        else:
            cleanup.enter_context(closing(processes))
            for future in [processes.submit(Request(initialize, [])) for _ in range(options.num_workers)]:
                processes.get(future)
            rows = Rows(rows)
            rows._prefetcher = prefetcher = Prefetcher(processes)
            cleanup.callback(prefetcher.clear)
            cleanup.callback(setattr, rows, "_prefetcher", None)  # The result keeps the task.
        yield rows


def _start(
    rows: Rows, options: WorkerOptions, seed: int, pinned_for: torch.device | None, is_saved: bool
) -> LoadingProcesses:
    """Start the processes, and wait until each has the dataset."""
    check_system("pass num_workers=0")
    inspector = _Inspector()
    with hide_main_module(True):
        try:
            inspector.dump(rows)
        except Exception:
            if options.start_method != "fork":
                raise
        classes = inspector.copied_classes
        options = replace(options, start_method=options.start_method or _choose_start_method(inspector))
        contents: Any = (rows, classes)
        if options.start_method != "fork":
            contents = StartArgument(
                SharedPayload(contents, copy=True, inherited=inspector.inherited), get_worker_environment()
            )

    processes = LoadingProcesses(contents, classes, options, seed, pinned_for, is_saved)
    deadline = time.monotonic() + START_TIMEOUT

    def check() -> None:
        if time.monotonic() > deadline:
            raise TimeoutError(f"They did not start within {START_TIMEOUT:g} s")

    try:
        for future in [processes.submit(Request(confirm_start, [])) for _ in range(options.num_workers)]:
            processes.get(future, check)
    except BaseException:
        processes.close()
        raise
    return processes


def _choose_start_method(inspector: _Inspector) -> str:
    """Return "fork" unless the platform, the program's own choice or a GPU tensor in the dataset rules it out."""
    wants_spawn = multiprocessing.get_start_method(allow_none=True) == "spawn"
    return "fork" if sys.platform == "linux" and not wants_spawn and not inspector.gpu_tensors else "spawn"


class _Inspector(PayloadPickler):
    """A pickler that finds out what an object holds, without reading its arrays or keeping the pickle."""

    def __init__(self) -> None:
        super().__init__(_Discard())  # type: ignore[arg-type]

    def persistent_id(self, obj: Any) -> Any:
        if isinstance(obj, np.ndarray) and not obj.dtype.hasobject:  # It may map a file that exceeds the memory.
            return 0
        if isinstance(obj, socket.socket):
            raise TypeError("processes cannot share a socket")
        if _is_shared_by_inheritance(obj):
            self.inherited[id(obj)] = obj
        return super().persistent_id(obj)


def _is_shared_by_inheritance(obj: Any) -> bool:
    """Return whether an object is one of those that `multiprocessing` passes only to a starting process."""
    if isinstance(obj, (SemLock, Condition, Queue, SimpleQueue, SynchronizedBase)):
        return True
    return isinstance(obj, (ctypes.Array, ctypes.Structure, ctypes._SimpleCData)) and hasattr(obj, "_wrapper")


class _Discard:
    def write(self, data: bytes) -> None:
        pass
