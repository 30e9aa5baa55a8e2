"""The loading processes of a run, which last from its trial batches to its last evaluation."""

import copy
import itertools
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

from ...data.samples import Rows
from ...errors import warn
from ...loading.inspector import Inspector
from ...loading.prefetcher import Prefetcher
from ...loading.start import load_in_processes
from ...runtime.gpu.streams import is_gpu
from ...runtime.run import Run
from ...runtime.scheduling.budget import RankBudget
from ..config.plan import Plan


@contextmanager
def start_loading(plan: Plan, engine: str, is_saved: bool) -> Iterator[Plan]:
    """Yield a `Plan` whose datasets are read by their loaders' processes, if they have any.

    As in a plain loop, the calling process then reads no sample. A dataset may rely on its ``worker_init_fn``, or open
    a file on first use.

    Args:
        plan: The training configuration.
        engine: The engine's name.
        is_saved: Whether the run writes checkpoints.
    """
    workers = plan.method.workers
    is_rank = engine == "torchrun"
    has_processes = engine == "processes"
    seed = plan.seed * 1_000_003 + (int(os.getenv("RANK", "0")) if is_rank else 0)
    gpu = plan.devices[0] if is_gpu(plan.devices[0]) else None
    processes = workers if has_processes else 1

    task = copy.copy(plan.task)
    with (
        load_in_processes(task.train, seed, gpu, is_saved, at_least=processes) as task.train,
        load_in_processes(task.test, seed, gpu, is_saved) as task.test,
    ):
        if isinstance(prefetcher := task.train._prefetcher, Prefetcher):
            samplers = task.streams(workers, plan.batch_size, plan.seed, plan.shuffle)
            prefetcher.follow(samplers, 1 if is_rank else workers, is_forwarded=has_processes)
        on_evaluation = plan.on_evaluation
        copied = [rows for rows in (task.train, task.test) if rows._prefetcher is not None]
        if on_evaluation is not None and copied:
            on_evaluation = partial(_call_and_check, on_evaluation, copied)
        yield replace(plan, task=task, on_evaluation=on_evaluation)


def _call_and_check(callback: Callable[..., object], datasets: list[Rows], *arguments: Any) -> object:
    """Call a user's callback, and warn once if it changes one of the datasets that other processes have copied."""

    def hash_datasets() -> list[bytes]:
        return [Inspector(rows).digest for rows in datasets]

    before = hash_datasets()
    outcome = callback(*arguments)
    if hash_datasets() != before:
        datasets.clear()
        warn(
            "on_evaluation has changed a dataset, which has no effect, because the DataLoader's processes keep their "
            "own copies. Store the value in a tensor after calling share_memory_() on it, or pass num_workers=0."
        )
    return outcome


def load_first_batches(run: Run) -> None:
    """Wait for one batch from each loading process, so that their start does not count as training time."""
    if not isinstance(prefetcher := run.task.train._prefetcher, Prefetcher):
        return
    workers = [worker for worker in range(run.workers) if run.device(worker).type != "meta"]  # A rank has only one.
    upcoming = ((step, worker) for step in itertools.count() for worker in workers)
    if len(run._samplers) > 1:
        prefetcher.load_first((worker, run._shard_positions[worker] + step) for step, worker in upcoming)
    else:
        first = run.budget.local_batches * run.workers if isinstance(run.budget, RankBudget) else run.budget.taken
        prefetcher.load_first((0, first + step * run.workers + worker) for step, worker in upcoming)
