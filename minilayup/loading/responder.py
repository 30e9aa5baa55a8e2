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

from ..data.samples import Reader, Rows
from ..host.children import exit_with_parent
from ..host.shared_payload import SharedPayload
from .descriptors import separate_descriptors
from .messages import encode
from .seeding import Generator, Seeder

CONNECTION_HINT = (
    "A forked loading process cannot use connections that were open before the run. Close the dataset's connection "
    "first, or pass the DataLoader multiprocessing_context='spawn'."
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


class Contents(NamedTuple):
    """The inputs of a loading process: the dataset, the classes for `encode` and the generators for `Seeder`."""

    rows: Rows
    classes: list[type]
    generators: list[Generator]


@dataclass
class Responder(IterableDataset[tuple[int, bytes]]):
    """The dataset of the ``DataLoader`` that runs the loading processes. It yields the answers to their requests.

    A map-style dataset would not do, because a ``DataLoader`` decides itself when it asks for the next indices.

    Attributes:
        contents: The `Contents`, which arrive in a `SharedPayload` unless the process forks.
        queues: One queue of numbered requests per process. None ends a process.
        ignores_sigterm: Whether the run continues after SIGTERM, which SLURM sends to every process of a job.
    """

    contents: Any
    queues: Sequence[Queue[tuple[int, Request] | None]]
    ignores_sigterm: bool

    def __iter__(self) -> Iterator[tuple[int, bytes]]:
        sys.setswitchinterval(SWITCH_SECONDS)
        gc.freeze()  # A forked process must not free its parent's garbage, which may hold GPU memory.
        threading.Thread(target=exit_with_parent, daemon=True).start()
        _leave_signals_to_the_parent(self.ignores_sigterm)

        info = get_worker_info()
        assert info is not None
        rows = None
        classes: list[type] = []
        for number, request in iter(self.queues[info.id].get, None):
            try:
                if rows is None:
                    rows, classes, generators = self._open()
                    seed = Seeder(generators)
                if request.seed_key is not None:
                    seed(request.seed_key)
                answer = encode(request.function(rows, request.indices), classes)
            except Exception as error:
                if isinstance(error, ConnectionError):
                    error.add_note(CONNECTION_HINT)
                answer = encode(ExceptionWrapper(where=f"in loading process {info.id}"), classes)
            yield number, answer

    def _open(self) -> Contents:
        contents, self.contents = self.contents, None
        if isinstance(contents, SharedPayload):
            return contents.open()  # type: ignore[no-any-return]
        separate_descriptors()
        rows, classes, generators = contents
        return Contents(copy.copy(rows), classes, generators)  # The copy has a new lock, which no thread holds.


def confirm_start(rows: Rows, indices: list[int]) -> None:
    """Do nothing. The answer to this request shows that a process has received the dataset."""


def initialize(rows: Rows, indices: list[int]) -> None:
    """Make ``get_worker_info().dataset`` the user's dataset, and call the user's ``worker_init_fn``."""
    info = get_worker_info()
    options = rows._worker_options
    assert info is not None
    assert options is not None
    object.__setattr__(info, "dataset", options.dataset)
    if options.worker_init_fn is not None:
        options.worker_init_fn(info.id)


def _leave_signals_to_the_parent(ignores_sigterm: bool) -> None:
    """Ignore Ctrl-C, and the signals whose handlers a forked process has inherited. One may save a checkpoint."""
    signal.set_wakeup_fd(-1)
    for number in signal.valid_signals():
        if callable(signal.getsignal(number)) and number != signal.SIGTERM:  # PyTorch has replaced that handler.
            signal.signal(number, lambda *_: None)  # Unlike SIG_IGN, this does not apply to the dataset's subprocesses.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    if ignores_sigterm:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
