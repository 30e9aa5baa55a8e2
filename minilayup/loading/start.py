"""The start of loading processes: the choice of the start method, and what they receive.

On Linux they fork, so they see the program exactly as the caller does. That includes a notebook's classes, lambdas,
and the variables that a script has set in imported modules, and it copies no data. A dataset must still be picklable,
which rules out those that hold a connection or a thread pool, because these do not survive a fork.
Connections that pickling does not reach are closed in the new processes.

With any other start method, the processes receive a copy of the dataset and of the script's code that it uses. They
never import the script, so it needs no ``__main__`` guard.
"""

import gc
import multiprocessing
import signal
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from typing import Any

import torch

from ..data.loaders import WorkerOptions
from ..data.samples import Rows
from ..errors import warn
from ..host.process_state import RNG_LOCK, get_worker_environment
from ..host.shared_payload import SharedPayload
from ..host.spawning import StartArgument, check_system, hide_main_module
from .inspector import Inspector
from .prefetcher import Prefetcher
from .processes import LoadingProcesses
from .responder import Contents, Request, confirm_start, initialize

START_TIMEOUT = 60.0  # Seconds for the processes to receive the dataset, not counting the worker_init_fn.

_CALLERS: list[threading.Thread] = []  # The threads that are inside `load_in_processes`, as every run's thread is.


@contextmanager
def load_in_processes(
    rows: Rows, seed: int, gpu: torch.device | None = None, is_saved: bool = False, at_least: int = 1
) -> Iterator[Rows]:
    """Yield a copy of a dataset that is read by its loader's processes, or the dataset itself if it has none.

    If the processes cannot start, the dataset is read by the caller as with ``num_workers=0``, after a warning.

    Args:
        rows: The dataset.
        seed: As in `LoadingProcesses`.
        gpu: The GPU that the batches are for, if any. It matters only with the loader's ``pin_memory``.
        is_saved: Whether the run writes a checkpoint after SIGTERM, for which the workers must finish their batches.
        at_least: The lowest number of processes.
    """
    with ExitStack() as cleanup:
        _CALLERS.append(threading.current_thread())
        cleanup.callback(_CALLERS.remove, threading.current_thread())
        if rows._worker_options is None:
            yield rows
            return

        options = replace(rows._worker_options, num_workers=max(rows._worker_options.num_workers, at_least))
        try:
            processes = _start(rows, options, seed, gpu if options.pin_memory else None, is_saved)
        except Exception as error:
            warn(
                "The DataLoader's num_workers and worker_init_fn have no effect, because its processes could not start "
                f"({type(error).__name__}: {error}). Samples are loaded one at a time. If the dataset cannot be "
                "pickled, open its files and connections on first use, or pass multiprocessing_context='fork' if "
                "it holds only files and locks."
            )
        else:
            cleanup.callback(gc.collect)  # A run's reference cycles keep its last batches in shared memory.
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
    inspector = Inspector(rows)
    if inspector.error is not None and options.start_method != "fork":
        raise inspector.error
    classes = inspector.copied_classes
    ignores_sigterm = is_saved or signal.getsignal(signal.SIGTERM) != signal.SIG_DFL

    # A forked process seeds PyTorch, and would wait forever for a lock that another thread held for the same purpose.
    with RNG_LOCK:
        options = replace(options, start_method=options.start_method or _choose_start_method(inspector))
        contents: Any = Contents(rows, classes, list(inspector.generators.values()))
        if options.start_method != "fork":
            with hide_main_module(True):
                payload = SharedPayload(contents, copy=True, inherited=inspector.inherited)
                contents = StartArgument(payload, get_worker_environment())
        processes = LoadingProcesses(contents, classes, options, seed, pinned_for, ignores_sigterm)
    deadline = time.monotonic() + START_TIMEOUT

    def check() -> None:
        if time.monotonic() > deadline:
            raise TimeoutError(f"no answer within {START_TIMEOUT:g} s")

    try:
        for future in [processes.submit(Request(confirm_start, [])) for _ in range(options.num_workers)]:
            processes.get(future, check)
    except BaseException:
        processes.close()
        raise
    return processes


def _choose_start_method(inspector: Inspector) -> str:
    """Return "fork" unless the platform, the program's own choice, a GPU tensor or a concurrent run rules it out."""
    wants_spawn = multiprocessing.get_start_method(allow_none=True) == "spawn"
    is_alone = set(_CALLERS) == {threading.current_thread()}  # The dropout of another run locks PyTorch's RNG.
    return "fork" if sys.platform == "linux" and is_alone and not wants_spawn and not inspector.gpu_tensors else "spawn"
