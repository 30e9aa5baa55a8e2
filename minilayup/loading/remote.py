"""Access to the parent's `Prefetcher` from the workers of the process engine."""

import io
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from operator import attrgetter
from typing import Any

from torch._utils import ExceptionWrapper

from ..data.samples import Reader
from ..errors import DataError
from ..host.code_pickler import FunctionPickler, is_script_importable
from .messages import decode, encode, unwrap
from .prefetcher import Prefetcher
from .processes import POLL_SECONDS
from .responder import Request

type Call = Request | tuple[int, int, int] | int | str  # A request, the arguments of `take`, or the key of a class.


class RemotePrefetcher:
    """A worker process's stand-in for the `Prefetcher`. It is pickled with the `Plan`, and then connected.

    Args:
        is_pinned: Whether to copy the batches to pinned memory, which belongs to one process.
    """

    def __init__(self, is_pinned: bool) -> None:
        self._is_pinned = is_pinned

    def connect(self, pipe: Connection) -> None:
        """Use a pipe from `PrefetchServer.connect`."""
        self._pipe = pipe
        self._lock = threading.Lock()
        self._look_up = cache(self._get_class)

    def map(self, function: Reader, batches: Iterable[list[int]], seed_key: tuple[int, ...]) -> Iterator[Any]:
        """Do what `Prefetcher.map` does, for one batch at a time. Workers need it only for trial batches."""
        for position, indices in enumerate(batches):
            yield self._call(Request(function, indices, (*seed_key, position)))

    def take(self, shard: int, position: int, stride: int, check: Callable[[], None]) -> Any:
        """Call `Prefetcher.take`. The parent gives up when the run is stopped, so this needs no ``check``."""
        return self._call((shard, position, stride))

    def expire(self) -> None:
        """Do nothing, because the parent restarts the processes."""

    def _call(self, call: Call) -> Any:
        message = self._ask(call)
        try:
            answer = decode(message, self._look_up, self._is_pinned)
        except OSError, EOFError, RuntimeError:  # A restart has ended the process that holds the batch's memory.
            answer = decode(self._ask(call), self._look_up, self._is_pinned)
        return unwrap(answer)

    def _ask(self, call: Call) -> bytes:
        with self._lock:
            self._pipe.send(call)
            return self._pipe.recv_bytes()

    def _get_class(self, key: int | str) -> Any:
        """Return one of the parent's `Classes`. If the plan has brought a copy, cloudpickle returns the same one."""
        if isinstance(key, str) and is_script_importable():
            return attrgetter(key)(sys.modules["__main__"])
        return self._call(key)


class PrefetchServer:
    """The threads of the parent process that answer the calls of each `RemotePrefetcher`.

    They only pass messages on. A worker reads a large tensor directly from the loading process's shared memory.
    """

    def __init__(self, prefetcher: Prefetcher) -> None:
        self._prefetcher = prefetcher
        self._threads: list[threading.Thread] = []
        self._is_closed = False

    def connect(self) -> Connection:
        """Start serving one worker process, and return that worker's end of the pipe."""
        own, other = Pipe()
        self._threads.append(threading.Thread(target=self._serve, args=[own], name="minilayup-serving", daemon=True))
        self._threads[-1].start()
        return other

    def close(self) -> None:
        """Stop serving. A worker that waits for a batch gets an error."""
        self._is_closed = True
        for thread in self._threads:
            thread.join()

    def _check(self) -> None:
        if self._is_closed:
            raise DataError("The run was stopped while a worker waited for a batch.")

    def _serve(self, pipe: Connection) -> None:
        with pipe, suppress(EOFError, OSError):  # The worker has exited, and its other pipe says why.
            while not self._is_closed:
                if pipe.poll(POLL_SECONDS):
                    pipe.send_bytes(self._answer(pipe.recv()))

    def _answer(self, call: Call) -> bytes:
        try:
            if isinstance(call, Request):
                return bytes(self._prefetcher.request(call, is_forwarded=True)(self._check))
            if isinstance(call, tuple):
                return bytes(self._prefetcher.take(*call, self._check))
            file = io.BytesIO()
            FunctionPickler(file).dump(self._prefetcher.processes.classes.look_up(call))
            return file.getvalue()
        except Exception:
            return encode(ExceptionWrapper(where="in the main process"), {})
