"""The datasets of a run: their loading processes, their generators, and the changes that a callback makes to them."""

import copy
import itertools
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from random import Random

from ...data.generators import branch_generators
from ...loading.prefetcher import Prefetcher
from ...loading.start import load_in_processes
from ...runtime.gpu.streams import is_gpu
from ...runtime.run import Run
from ...runtime.scheduling.budget import RankBudget
from ..config.plan import Plan


@contextmanager
def start_loading(plan: Plan, engine: str, is_saved: bool, resumed_at: int) -> Iterator[Plan]:
    """Yield a `Plan` whose datasets are read by their loaders' processes, if they have any.

    As in a plain loop, the calling process then reads no sample. A dataset may rely on its ``worker_init_fn``, or open
    a file on first use.

    Args:
        plan: The training configuration.
        engine: The engine's name.
        is_saved: Whether the run writes checkpoints.
        resumed_at: The sample count of the checkpoint that the run continues from, or 0.
    """
    workers = plan.method.workers
    is_rank = engine == "torchrun"
    has_processes = engine == "processes"
    key = (plan.seed, int(os.getenv("RANK", "0")) if is_rank else 0, resumed_at)
    train_seed, test_seed = (Random(f"{split} loader {key}").getrandbits(62) for split in ("train", "test"))
    gpu = plan.devices[0] if is_gpu(plan.devices[0]) else None
    processes = workers if has_processes else 1

    task = copy.copy(plan.task)
    with (
        load_in_processes(task.train, train_seed, gpu, is_saved, at_least=processes) as task.train,
        load_in_processes(task.test, test_seed, gpu, is_saved) as task.test,
        ExitStack() as cleanup,
    ):
        if isinstance(prefetcher := task.train._prefetcher, Prefetcher):
            samplers = task.streams(workers, plan.batch_size, plan.seed, plan.shuffle)
            prefetcher.follow(samplers, 1 if is_rank else workers, is_forwarded=has_processes)
        elif task.train.is_dataset and (is_rank or resumed_at):  # Another rank or run has had the same generators.
            cleanup.callback(branch_generators(task.train, key))
        yield replace(plan, task=task)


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
