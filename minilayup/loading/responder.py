"""The code that runs in a loading process: it answers requests for batches, one after another."""

import copy
import gc
import signal
import sys
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from multiprocessing.queues import Queue
from typing import Any, NamedTuple

from torch._utils import ExceptionWrapper
from torch.utils.data import IterableDataset, get_worker_info

from ..data.generators import Generator, Seeder, add_module_generators
from ..data.samples import Reader, Rows
from ..host.children import exit_with_parent
from ..host.spawning import is_shared_memory_error
from .messages import encode

SHARED_MEMORY_HINT = (
    "The batches do not fit in shared memory (/dev/shm). Raise the container's limit (in Docker: --shm-size=1g), or "
    "lower the DataLoader's num_workers or prefetch_factor."
)
SWITCH_SECONDS = 2e-4  # Another thread hands over shared memory, and needs the GIL several times for each tensor.


class Request(NamedTuple):
    """A request to call ``function(rows, indices)`` in a loading process.

    Attributes:
        function: A function of this library that reads samples.
        indices: Indices of the samples.
        seed_key: The numbers that determine the random numbers of the call. If None, the RNGs continue.
    """

    function: Reader
    indices: list[int]
    seed_key: tuple[int, ...] | None = None


class LoadingInputs(NamedTuple):
    """The inputs of a loading process: the dataset, the classes for `encode` and the generators for `Seeder`."""

    rows: Rows
    classes: dict[int, type]
    generators: list[Generator]


@dataclass
class Responder(IterableDataset[tuple[int, bytes]]):
    """The dataset of the ``DataLoader`` that runs the loading processes. It yields the answers to their requests.

    A map-style dataset would not do, because a ``DataLoader`` decides itself when it asks for the next indices.

    Attributes:
        contents: The `LoadingInputs`, or a `SharedArgument` of them. If that fails, its traceback answers the first
            request.
        queues: One queue of numbered requests per process. None ends a process.
        ignored_signals: The signals that the run survives. A terminal and SLURM send them to every process of a job.
    """

    contents: Any
    queues: Sequence[Queue[tuple[int, Request] | None]]
    ignored_signals: list[int]

    def __iter__(self) -> Iterator[tuple[int, bytes]]:
        sys.setswitchinterval(SWITCH_SECONDS)
        gc.freeze()  # A forked process must not free its parent's garbage, which may hold GPU memory.
        threading.Thread(target=exit_with_parent, daemon=True).start()
        _ignore_signals(self.ignored_signals)

        info = get_worker_info()
        assert info is not None
        requests = iter(self.queues[info.id].get, None)
        if isinstance(self.contents, str):
            yield from ((number, encode(self.contents, {})) for number, _ in requests)
            return

        rows, classes, generators = self.contents
        rows = copy.copy(rows)  # The copy has a new lock, which no thread held during a fork.
        keys = {id(cls): key for key, cls in classes.items()}
        seed = Seeder(add_module_generators(generators))
        for number, request in requests:
            try:
                if request.seed_key is not None:
                    seed(request.seed_key)
                answer = encode(request.function(rows, request.indices), keys)
            except Exception as error:
                if is_shared_memory_error(error):
                    error.add_note(SHARED_MEMORY_HINT)
                answer = encode(ExceptionWrapper(where=f"in loading process {info.id}"), keys)
            yield number, answer


def confirm_start(rows: Rows, indices: list[int]) -> None:
    """Do nothing. The answer to this request shows whether a process has received the dataset."""


def initialize(rows: Rows, indices: list[int]) -> None:
    """Make ``get_worker_info().dataset`` the user's dataset, and call the user's ``worker_init_fn``."""
    info = get_worker_info()
    options = rows._worker_options
    assert info is not None
    assert options is not None
    object.__setattr__(info, "dataset", rows._dataset)
    if options.worker_init_fn is not None:
        options.worker_init_fn(info.id)


def _ignore_signals(numbers: list[int]) -> None:
    """Leave signals to the parent. An inherited handler might save a checkpoint, for example."""
    signal.set_wakeup_fd(-1)
    for number in numbers:
        # Unlike SIG_IGN, a function does not apply to the dataset's subprocesses.
        signal.signal(number, signal.SIG_IGN if number in (signal.SIGINT, signal.SIGTERM) else lambda *_: None)
