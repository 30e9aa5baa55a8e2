"""The checks of answers that are plain data, outside the student's kernel.

No code of the student's runs here, so a notebook cannot change these verdicts. Each check still gets a process and
limits of its own, because a check such as that of exercise 04.2 trains with the student's numbers.
"""

import gc
import multiprocessing
import os
import signal
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from multiprocessing.connection import Connection
from multiprocessing.reduction import recv_handle, send_handle
from typing import Self

import psutil
import torch

from ..exercise import Verdict, explain_error
from ..lesson import Lesson, Numbers
from .plain_answers import load_answer

POLL_SECONDS = 0.1


class CheckStopped(Exception):
    """An error raised when the checks exceed a limit or lose their process."""


class Checker:
    """A context with a server that forks a process for each request. Enter it before starting threads.

    The grader's threads cannot fork safely themselves, and Python's fork server would take seconds to import PyTorch.
    """

    def __enter__(self) -> Self:
        self._lock = threading.Lock()
        self._requests, requests = multiprocessing.Pipe()
        context = (
            multiprocessing.get_context("fork") if sys.platform == "linux" else multiprocessing.get_context("spawn")
        )
        self._server = context.Process(target=_serve, args=(requests, self._requests))
        gc.freeze()  # A collection in any of the processes would copy the memory of all imported modules.
        with requests:
            self._server.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._requests.close()
        self._server.kill()
        self._server.join()

    def check(
        self, id: str, numbers: Numbers, answers: Sequence[str], seconds: float, memory: float, stop: threading.Event
    ) -> dict[str, Verdict]:
        """Check answers to an exercise until one passes, and return the verdicts by answer.

        Args:
            id: The exercise ID.
            numbers: The exercise parameters of its lesson.
            answers: Results of `dump_answer`.
            seconds: The time limit for all of them.
            memory: The memory limit in gigabytes.
            stop: An event that cancels the checks.

        Raises:
            CheckStopped: If the checks do not finish.
        """
        connection, remote = multiprocessing.Pipe()
        with self._lock, remote:
            send_handle(self._requests, remote.fileno(), self._server.pid)
        with connection:
            process = psutil.Process(connection.recv())
            deadline = time.monotonic() + seconds
            try:
                connection.send((id, numbers, answers))
                while not connection.poll(POLL_SECONDS):
                    if stop.is_set() or time.monotonic() > deadline:
                        raise CheckStopped(f"the code ran for more than {seconds:g} seconds")
                    if process.memory_info().rss > 1e9 * memory:
                        raise CheckStopped(f"the code exceeded the grader's memory limit of {memory:g} GB")
                verdicts: dict[str, Verdict] = connection.recv()
                return verdicts
            except EOFError, ConnectionError, psutil.NoSuchProcess:
                raise CheckStopped("the code terminated the kernel") from None
            finally:
                with suppress(psutil.NoSuchProcess):
                    process.kill()


def _serve(requests: Connection, other_end: Connection) -> None:
    """Fork a process for each connection that arrives, until the grader has ended."""
    other_end.close()
    # The grader handles the terminal's signals. Ignoring SIGCHLD makes the system remove finished children.
    for number in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM, signal.SIGCHLD):
        signal.signal(number, signal.SIG_IGN)
    torch.set_num_threads(1)  # Several notebooks are graded in parallel.
    with suppress(EOFError):
        while True:
            with Connection(recv_handle(requests)) as connection:
                if os.fork() == 0:
                    return _check(connection)


def _check(connection: Connection) -> None:
    def exit_with_grader() -> None:
        connection.poll(None)
        os._exit(1)

    connection.send(os.getpid())
    id, numbers, answers = connection.recv()
    threading.Thread(target=exit_with_grader, daemon=True).start()

    exercise = Lesson(id.partition(".")[0], numbers=numbers).exercises[id]
    verdicts = {}
    for answer in answers:
        try:
            verdicts[answer] = exercise.grade(load_answer(answer))
        except (ValueError, TypeError, RecursionError) as error:  # The notebook has written the line itself.
            verdicts[answer] = explain_error(error)
        if verdicts[answer].passed:
            break
    connection.send(verdicts)
