"""The loading processes of one loader, as the process that has started them sees them."""

import itertools
import multiprocessing
import signal
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future, wait
from contextlib import nullcontext
from multiprocessing.util import Finalize
from typing import Any

import torch
from torch._C import _remove_worker_pids
from torch.utils.data import DataLoader

from ..data.loaders import WorkerOptions
from ..errors import DataError, ignore_warnings
from ..host.children import describe_exit
from ..host.script_server import use_script_server
from ..host.spawning import START_LOCK, hide_main_module
from ..runtime.gpu.streams import select_device
from .messages import Classes, decode, unwrap
from .responder import SHARED_MEMORY_HINT, Request, Responder

POLL_SECONDS = 0.1
EXIT_TIMEOUT = 2.0  # Seconds that the processes get to finish their batches before they are killed.
EXIT_HINT = (
    "If memory ran out, lower the DataLoader's num_workers or prefetch_factor. To debug the dataset, pass "
    "num_workers=0."
)


class LoadingProcesses:
    """The workers of a ``DataLoader``, which load the batches that any thread requests.

    Requests go to the processes in turn, as in a plain loop. A generator that ``worker_init_fn`` creates is therefore
    as reproducible as the order of the requests.

    Args:
        contents: The `Responder.contents`.
        classes: The classes for `decode`.
        options: The loader's options, with the number of processes and their start method.
        generator: The generator from which ``get_worker_info().seed`` is drawn.
        pinned_for: The GPU for which to copy the batches to pinned memory, or None.
        ignored_signals: As in `Responder`.
    """

    def __init__(
        self,
        contents: Any,
        classes: Classes,
        options: WorkerOptions,
        generator: torch.Generator,
        pinned_for: torch.device | None,
        ignored_signals: list[int],
    ) -> None:
        self.classes = classes
        self.options = options
        self._pinned_for = pinned_for
        self._numbers = itertools.count()
        self._futures: dict[int, Future[Any]] = {}
        self._encoded: set[Future[Any]] = set()  # The futures whose answers another process will decode.
        self._failure = ""

        context: Any = multiprocessing.get_context(options.start_method)
        self._queues = [context.Queue() for _ in range(options.num_workers)]
        with (
            use_script_server() if options.start_method == "forkserver" else nullcontext(),
            hide_main_module(options.start_method != "fork"),  # The `SharedArgument` imports it, and reports any error.
            ignore_warnings("This DataLoader|This process"),  # The user's own loader has warned about too many workers.
        ):
            loader = DataLoader(
                Responder(contents, self._queues, ignored_signals),
                batch_size=None,
                collate_fn=tuple,
                num_workers=options.num_workers,
                prefetch_factor=options.prefetch_factor,
                multiprocessing_context=context,
                generator=generator,
                in_order=False,
            )
            answers: Any = iter(loader)
            # With this end open, reading the half-written answer of a killed process would never end.
            answers._worker_result_queue._writer.close()
        self._processes: list[multiprocessing.Process] = list(answers._workers)
        self._loader_queues = list(answers._index_queues)
        # PyTorch would raise in the main thread as soon as a process dies, even while that writes a checkpoint.
        _remove_worker_pids(id(answers))
        answers._worker_pids_set = False

        self._receiver = threading.Thread(target=self._receive, args=[answers], name="minilayup-loading", daemon=True)
        self._receiver.start()
        self.close = Finalize(None, self._close, exitpriority=20)  # At exit, Python would wait for the processes.

    def submit(self, request: Request, is_forwarded: bool = False) -> Future[Any]:
        """Send a request to the next process, and return a future for `get`.

        If the answer ``is_forwarded`` to another process, `get` returns it as bytes for `decode`.
        """
        number = next(self._numbers)
        future = self._futures[number] = Future()
        if is_forwarded:
            self._encoded.add(future)
        self._queues[number % len(self._queues)].put((number, request))
        return future

    def ask_each(self, request: Request, timeout: float = 0.0) -> list[Any]:
        """Return the answers of all processes to one request."""
        futures = [self.submit(request) for _ in self._queues]
        return [self.get(future, timeout=timeout) for future in futures]

    def wait_until_idle(self) -> None:
        """Wait until all requests are answered."""
        for future in list(self._futures.values()):
            self.wait(future, timeout=self.options.timeout)

    def discard(self, futures: Iterable[Future[Any]]) -> None:
        """Free the shared memory of answers that no thread will `get`. Call this before `close`."""
        encoded, self._encoded = self._encoded, set()
        if torch.multiprocessing.get_sharing_strategy() == "file_system":  # Its memory outlasts the processes.
            for future in filter(Future.done, encoded.intersection(futures)):
                if isinstance(message := future.result(), bytes):  # The receiver decodes those that arrive from now on.
                    decode(message, self.classes.look_up)

    def get(self, future: Future[Any], check: Callable[[], object] = bool, timeout: float = 0.0) -> Any:
        """`wait` for the answer to a request and return it, or raise the dataset's exception."""
        self.wait(future, check, timeout)
        self._encoded.discard(future)
        return unwrap(future.result())

    def wait(self, future: Future[Any], check: Callable[[], object] = bool, timeout: float = 0.0) -> None:
        """Wait until a request is answered.

        Args:
            future: The result of `submit`.
            check: Function that is called while waiting, and may raise to give up.
            timeout: The loader's ``timeout`` if the request is for one of its batches, or else 0.

        Raises:
            DataError: If a process has died, or the loader's ``timeout`` has passed.
        """
        start = time.monotonic()
        while not future.done() and wait([future], POLL_SECONDS).not_done:
            check()
            if failure := self._describe_exit() or self._failure:
                raise DataError(failure)
            if 0 < timeout < time.monotonic() - start:
                raise DataError(f"No batch was loaded within the DataLoader's timeout={timeout:g}.")

    def _receive(self, answers: Any) -> None:
        """Decode the answers in the background, so that a training thread finds its batch ready."""
        try:
            torch.set_num_threads(1)
            if self._pinned_for is not None:
                select_device(self._pinned_for)
            for number, message in answers:
                future = self._futures[number]
                if future not in self._encoded:
                    message = decode(message, self.classes.look_up, is_pinned=self._pinned_for is not None)
                future.set_result(message)
                del self._futures[number], future, message  # The batch must not outlive its use.
        except Exception as error:  # Only text is kept, because the traceback would keep the queues alive.
            self._failure = f"A batch could not be received from a loading process ({type(error).__name__}: {error})."

    def _describe_exit(self) -> str:
        """Return the error message for a process that has exited, or an empty string."""
        for process in self._processes:
            with START_LOCK:
                code = process.exitcode
            if code is not None:
                is_bus_error = -code == getattr(signal, "SIGBUS", None)  # Linux has no shared page left.
                hint = SHARED_MEMORY_HINT if is_bus_error else EXIT_HINT
                return f"A loading process (process {process.pid}) {describe_exit(code)}. {hint}"
        return ""

    def _close(self) -> None:
        """End the processes."""
        try:
            for queue in self._queues:
                queue.cancel_join_thread()
                queue.put(None)
                queue.close()
            if not self._describe_exit():
                self._receiver.join(EXIT_TIMEOUT)
        finally:
            for process in self._processes:
                process.kill()
                process.join()
            self._receiver.join(EXIT_TIMEOUT)
            for queue in (*self._queues, *self._loader_queues):
                if queue._thread is not None and not self._receiver.is_alive():  # It holds the queue's semaphores.
                    queue._thread.join(EXIT_TIMEOUT)
            for queue in self._queues:
                vars(queue).clear()  # The traceback of a Ctrl-C in `submit` would keep its semaphores.
            self._failure = "The run has ended, and with it its loading processes."
            self._processes = []
            self._queues = self._loader_queues = []
            self._futures.clear()
