"""The start of loading processes, with the start method that a plain ``DataLoader`` would use."""

import gc
import multiprocessing
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

import torch

from ..data.generators import Survey
from ..data.loaders import WorkerOptions
from ..data.samples import Rows
from ..errors import DataError
from ..host.code_pickler import is_script_importable
from ..host.process_state import RNG_LOCK
from ..host.spawning import START_LOCK, explain_shared_memory_errors, is_shared_memory_error
from .messages import Classes
from .prefetcher import Prefetcher
from .processes import LoadingProcesses
from .responder import LoadingInputs, Request, confirm_start, initialize
from .transfer import DatasetPickler, SharedArgument

ALTERNATIVE = 'pass the DataLoader num_workers=0, or multiprocessing_context="fork" on Linux'
PICKLING_HINT = f"Open the dataset's files and connections on first use, or {ALTERNATIVE}."
SCRIPT_HINT = (
    'They import your script, so put the code that trains under if __name__ == "__main__": and define classes and '
    f"functions outside that guard. Or {ALTERNATIVE}."
)


@contextmanager
def load_in_processes(
    rows: Rows, seed: int, gpu: torch.device | None = None, is_saved: bool = False, at_least: int = 1
) -> Iterator[Rows]:
    """Yield a copy of a dataset that is read by its loader's processes, or the dataset itself if it has none.

    Args:
        rows: The dataset.
        seed: The seed from which ``get_worker_info().seed`` derives. That differs after each restart.
        gpu: The GPU that the batches are for, if any. It matters only with the loader's ``pin_memory``.
        is_saved: Whether the run writes a checkpoint after SIGTERM, for which the workers must finish their batches.
        at_least: The lowest number of processes.

    Raises:
        DataError: If the processes cannot start.
    """
    if (options := rows._worker_options) is None:
        yield rows
        return

    start_method = options.start_method or multiprocessing.get_start_method(allow_none=True)
    start_method = start_method or multiprocessing.get_all_start_methods()[0]  # The platform's default.
    options = replace(options, num_workers=max(options.num_workers, at_least), start_method=start_method)
    ignored_signals: list[int] = [number for number in signal.valid_signals() if callable(signal.getsignal(number))]
    ignored_signals.append(signal.SIGINT)
    if is_saved or signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
        ignored_signals.append(signal.SIGTERM)
    generator = torch.Generator().manual_seed(seed % 2**63)
    with START_LOCK:
        classes = Classes(sys.modules["__main__"])
    arguments = (classes, options, generator, gpu if options.pin_memory else None, ignored_signals)

    with ExitStack() as cleanup:
        cleanup.callback(gc.collect)  # A run's reference cycles keep its last batches in shared memory.
        reader = Rows(rows)
        reader._prefetcher = prefetcher = Prefetcher(partial(_start, rows, *arguments))
        cleanup.callback(prefetcher.close)
        cleanup.callback(setattr, reader, "_prefetcher", None)  # The result keeps the task.
        yield reader


def _start(rows: Rows, classes: Classes, options: WorkerOptions, *arguments: Any) -> LoadingProcesses:
    """Start the processes, and wait until each has the dataset and has called the ``worker_init_fn``."""
    is_forked = options.start_method == "fork"
    if not is_forked and getattr(multiprocessing.current_process(), "_inheriting", False):
        raise DataError("The script starts training when it is imported")  # The parent process reports this.
    hint = f"Try to {ALTERNATIVE}." if is_forked or not is_script_importable() else SCRIPT_HINT

    with ExitStack() as on_error:
        with _explain_failure(PICKLING_HINT):
            pickler = Survey(rows) if is_forked else DatasetPickler()
            contents: Any = LoadingInputs(rows, pickler.copied_classes, pickler.generators)
            if isinstance(pickler, DatasetPickler):  # It fills both collections while it pickles the rows.
                contents = SharedArgument(contents, pickler)
        classes.copied |= pickler.copied_classes
        del pickler  # It keeps a table of all the dataset's objects.

        with _explain_failure(hint):
            with RNG_LOCK:  # A forked process seeds PyTorch, and would wait forever for another thread's use of it.
                processes = LoadingProcesses(contents, classes, options, *arguments)
            on_error.callback(processes.close)
            tracebacks = processes.ask_each(Request(confirm_start, []))
        if traceback := next(filter(None, tracebacks), None):
            error = DataError(f"The DataLoader's processes could not start ({traceback.splitlines()[-1]}). {hint}")
            error.add_note(f"In a loading process:\n{traceback}")
            raise error
        processes.ask_each(Request(initialize, []), options.timeout)
        on_error.pop_all()
    return processes


@contextmanager
def _explain_failure(hint: str) -> Iterator[None]:
    with explain_shared_memory_errors("pass the DataLoader num_workers=0"):
        try:
            yield
        except Exception as error:
            if is_shared_memory_error(error):
                raise
            raise DataError(
                f"The DataLoader's processes could not start ({type(error).__name__}: {error}). {hint}"
            ) from error
