"""Work divided among processes, one for each core: for runs on the virtual clock, which do not disturb each other."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from multiprocessing import active_children, get_all_start_methods, parent_process
from threading import Thread
from typing import Any

from ..runtime.engines.spawning import context_of, main_hidden


def cores() -> list[int]:
    """Those that this process may use."""
    return sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else list(range(os.cpu_count() or 1))


def in_processes(work: Callable[[Any], Any], jobs: Sequence[Any]) -> Iterator[tuple[int, Any]]:
    """``work(job)`` for each job, in other processes; yields each job's number and what came of it, as it comes.

    However this ends (an error, Ctrl-C, nobody asks for the next one), no process is left.

    Args:
        work: a function that a module of this library has.  Jobs, and what comes of them, are plain values.

    Raises: what a job has raised; `concurrent.futures.process.BrokenProcessPool` when a process is lost.
    """
    if not jobs:
        return
    context = context_of("forkserver" if "forkserver" in get_all_start_methods() else "spawn")
    free, others = context.SimpleQueue(), set(active_children())
    for core in (own := cores()[: len(jobs)]):
        free.put(core)
    pool = ProcessPoolExecutor(len(own), context, begin, (free,))
    try:
        with main_hidden(True):
            numbers = {pool.submit(work, job): number for number, job in enumerate(jobs)}
        for done in as_they_end(numbers):
            yield numbers[done], done.result()
    finally:
        for process in set(active_children()) - others:  # the pool itself would wait for what they have begun
            process.terminate()
        pool.shutdown(cancel_futures=True)


def as_they_end(futures: Iterable[Future[Any]]) -> Iterator[Future[Any]]:
    """Each future when it is done.  Ctrl-C is heard at any time.

    ``as_completed`` can miss it: the system may hand the signal to another thread, and Python then handles it only when
    the main thread wakes up.
    """
    left = set(futures)
    while left:
        done, left = wait(left, timeout=0.5, return_when=FIRST_COMPLETED)
        yield from done


def begin(free: Any) -> None:
    """A process begins: it takes a core of its own, and ends with the one that has started it."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is the first process's business: it ends this one
    if hasattr(os, "sched_setaffinity"):
        os.sched_setaffinity(0, {free.get()})
    Thread(target=end_with_parent, daemon=True).start()


def end_with_parent() -> None:
    """Nobody is left who could want what this process computes."""
    parent = parent_process()
    assert parent is not None
    parent.join()
    os._exit(1)
