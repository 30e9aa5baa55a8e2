"""A process pool with one process per core, for runs on the virtual clock, whose results do not depend on load."""

import io
import os
import signal
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ProcessPoolExecutor
from multiprocessing import get_all_start_methods
from pathlib import Path
from queue import Empty, SimpleQueue
from threading import Thread
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle

from ..host.children import exit_with_parent
from ..host.limits import cores
from ..host.shared_payload import PayloadPickler, PayloadUnpickler
from ..host.spawning import get_context, hide_main_module
from ..host.torch_settings import get_torch_settings, set_torch_settings


def map_in_processes(work: Callable[[Any], Any], jobs: Sequence[Any]) -> Iterator[tuple[int, Any]]:
    """Call ``work(job)`` for each job in a process pool and yield ``(index, result)`` in order of completion.

    A job's exception propagates. The pool is always terminated, also on Ctrl-C or if the iterator is closed early.

    Args:
        work: A module-level function of this library. It must return plain data.
        jobs: The argument of each call, as plain data.

    Raises:
        concurrent.futures.process.BrokenProcessPool: If a pool process dies.
    """
    if not jobs:
        return

    context = get_context("forkserver" if "forkserver" in get_all_start_methods() else "spawn")
    pool_cores = cores()[: len(jobs)]
    free_cores = context.SimpleQueue()
    for core in pool_cores:
        free_cores.put(core)

    pool = ProcessPoolExecutor(len(pool_cores), mp_context=context, initializer=init_process, initargs=(free_cores,))
    try:
        with hide_main_module(True):
            indices = {pool.submit(work, job): index for index, job in enumerate(jobs)}
        for future in iter_completed(indices):
            yield indices[future], future.result()
    finally:
        # `shutdown` alone would wait for running jobs, and `terminate_workers` returns while the processes still exist.
        for process in list(pool._processes.values()):
            process.terminate()
        pool.shutdown(cancel_futures=True)


def save_for_pool(value: Any, path: Path) -> None:
    """Write an object that may contain lambdas, hooks and notebook classes. A file has no shared memory limit."""
    pickled = io.BytesIO()
    pickler = PayloadPickler(pickled)
    with hide_main_module(True):  # Pool processes do not import the script, so its code has to be copied.
        pickler.dump((value, get_torch_settings()))
    data = {key: torch.empty(0, dtype=torch.uint8).set_(storage) for key, storage in pickler.storages.items()}
    torch.save((pickled.getvalue(), data, pickler.gpu_tensors, RemovableHandle.next_id), path)


def load_in_pool(path: Path) -> Any:
    """Read an object that `save_for_pool` wrote, and adopt the PyTorch settings of the process that wrote it."""
    pickled, data, gpu_tensors, next_hook_id = torch.load(path, weights_only=False)
    RemovableHandle.next_id = max(RemovableHandle.next_id, next_hook_id)  # New hooks must not replace loaded ones.
    by_key = {key: tensor.untyped_storage() for key, tensor in data.items()} | gpu_tensors
    value, settings = PayloadUnpickler(io.BytesIO(pickled), by_key.__getitem__).load()
    set_torch_settings(settings)
    return value


def iter_completed(futures: Iterable[Future[Any]]) -> Iterator[Future[Any]]:
    """Yield futures as they complete, while staying responsive to Ctrl-C.

    `concurrent.futures.as_completed` can miss Ctrl-C: the operating system may deliver the signal to another thread,
    and Python then handles it only when the main thread wakes up.
    """
    pending = set(futures)
    completed: SimpleQueue[Future[Any]] = SimpleQueue()  # `wait` would scan all pending futures on each call.
    for future in pending:
        future.add_done_callback(completed.put)
    while pending:
        try:
            future = completed.get(timeout=0.5)
        except Empty:
            continue
        pending.remove(future)
        yield future


def init_process(free_cores: Any) -> None:
    """Pin a new pool process to a core from the queue ``free_cores`` and make it exit when its parent does."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent handles Ctrl-C and terminates the pool.
    if hasattr(os, "sched_setaffinity"):
        os.sched_setaffinity(0, {free_cores.get()})
    Thread(target=exit_with_parent, daemon=True).start()
