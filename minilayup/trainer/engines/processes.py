"""The process engine: one process per worker, with the run's state in shared memory.

Sends are one-sided, as between threads: the sender merges directly into its peer's layer, through shared memory on the
CPU or CUDA IPC on GPUs. The parent process supervises the workers. If one is killed or hangs, asynchronous methods
continue without it.
"""

import gc
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
from torch import nn

from ...data.samples import Rows
from ...errors import ArgumentError, WorkerLost, choose, number
from ...gossip import Cumulative
from ...host.shared_payload import SharedPayload, allocate_blocks, hash_payload
from ...host.spawning import (
    check_sendable,
    check_system,
    explain_shared_memory_errors,
    get_context,
    hide_main_module,
    make_coordination_folder,
)
from ...loading.prefetcher import Prefetcher
from ...loading.remote import RemotePrefetcher
from ...runtime.gpu.streams import is_gpu, release_gpu_memory
from ...runtime.method import Method
from ...runtime.run import Run
from ...runtime.scheduling.clocks import RealClock
from ...task import Task
from ...weights.copying import alias_on, copy_model
from ...weights.memory import SharedMemory
from ...weights.snapshot import Snapshot, average_into
from ..checks.custom_state import check_process_programs, is_builtin
from ..config.plan import Plan
from ..results.evaluate import Evaluator
from .assembly import Assembly
from .loading import load_first_batches
from .segments import Segment
from .worker_pool import WorkerPool

ALTERNATIVE = "use engine='threads'"


@dataclass(frozen=True)
class Processes:
    """An engine that runs each worker in its own process, in wall-clock time.

    Workers start again after each checkpoint. Iterating a ``DataLoader`` with workers yourself starts the fork server,
    which forces the slower "spawn", unless you pass that loader another ``multiprocessing_context``. After the error
    "AF_UNIX path too long", set ``TMPDIR`` to a shorter path.

    Workers inherit PyTorch's default dtype and its precision, cuDNN, attention and determinism settings. Set
    environment variables for ``torch.compile`` before the first run. Each worker reseeds the random generators that its
    copy of a ``Dataset`` holds, and those that are global variables.

    Lambdas, local definitions and notebook code are sent as copies. If the task uses such code from your script,
    workers do not import the script, so its top-level setup does not run in them.

    Unless the loader has ``num_workers``, the training set is pickled after each call of ``on_evaluation``, and sent to
    the workers again if it differs. Its tensors move into shared memory, so change them directly, and not through a
    NumPy array from before the run.

    Args:
        start: The multiprocessing start method. "forkserver" forks workers almost instantly from a server that has
            imported PyTorch and stays alive until Python exits. "spawn" starts a new interpreter per worker, which
            takes seconds. It is also used if other code, such as a ``DataLoader``, has started the fork server.
            Default: "forkserver".
        patience: Seconds without a heartbeat after which a worker is considered hung. The default is PyTorch's
            timeout of 30 minutes. A worker that exits is noticed at once.
    """

    start: str | None = None
    patience: float = 1800.0

    def __post_init__(self) -> None:
        check_system(ALTERNATIVE)
        if self.start is not None:
            choose("start", self.start, ("forkserver", "spawn"))
        number("patience", self.patience, 0, open_low=True)


def run_in_processes(engine: Processes, segment: Segment) -> Evaluator:
    """Train with one process per worker until the next checkpoint or the end of the run, and return its evaluator.

    Raises:
        WorkerLost: If a worker fails to start, a synchronous method loses a worker, or all workers are lost.
    """
    plan = segment.plan
    on_gpu = is_gpu(plan.devices[0])
    if on_gpu:
        _check_gpu_merge_order(plan.method)
    context = get_context(engine.start or "forkserver")
    # A CPU copy is enough, because workers find the weights in shared memory.
    model = copy_model(plan.model, alias_on(torch.device("cpu"))).cpu() if on_gpu else plan.model
    imports_main = check_sendable(_get_user_parts(_make_worker_plan(plan, model)))

    sizes = _assemble(plan).run.memory.sizes()  # a dry run in private memory
    gc.collect()  # that run and finished ones contain reference cycles, which keep their memory alive
    release_gpu_memory(plan.devices)  # a block that is cut from a large cached one would keep all of it
    blocks = allocate_blocks(sizes)
    with explain_shared_memory_errors(ALTERNATIVE):
        blocks["cpu"].share_memory_()

    with make_coordination_folder() as folder, ExitStack() as cleanup:
        assembly = _assemble(plan, SharedMemory(blocks, f"{folder}/lock", fresh=True), segment.until)
        run = assembly.run
        evaluator = assembly.evaluator
        segment.begin(evaluator)
        if segment.is_resumed and run.failures:
            _restore_lost_workers(run, evaluator.take_snapshot())
        load_first_batches(run)
        release_gpu_memory(plan.devices)  # workers can neither wait on this process's CUDA streams nor use its cache

        pool = WorkerPool(run, Path(folder), patience=engine.patience, imports_main=imports_main)
        cleanup.callback(pool.shutdown)
        report_progress = cleanup.enter_context(segment.monitor(evaluator))
        try:
            # Sending the plan moves the dataset into shared memory.
            with hide_main_module(not imports_main), explain_shared_memory_errors(ALTERNATIVE):
                payload = SharedPayload(_make_worker_plan(plan, model))  # The first callback has run by now.
                pool.start_processes(context, payload, blocks, segment)
            pool.wait_until_ready(segment)
        except WorkerLost, OSError, EOFError:
            # A signal to the process group kills the fork server and the workers that have no handler yet.
            if not segment.stopped:
                raise
        if segment.stopped:
            run.clock.ended = segment.seconds
            return evaluator

        has_copies = plan.task.train._prefetcher is None or _may_read_dataset(plan)
        if plan.on_evaluation is not None and has_copies:
            cleanup.callback(setattr, segment, "update_workers", segment.update_workers)
            segment.update_workers = _make_updater(pool, plan, imports_main)
        pool.start_training(segment.seconds)
        while pool.active:
            pool.poll()
            report_progress()

    if len(run.failures) == plan.method.workers:
        reasons = " ".join(f"Worker {rank} {reason}." for rank, reason in run.failures.items())
        raise WorkerLost(f"All workers were lost. {reasons}")
    segment.rng_states = pool.rng_states
    segment.seconds = run.clock.ended
    return evaluator


def _restore_lost_workers(run: Run, snapshot: Snapshot) -> None:
    """Let the lost workers of a checkpoint train again, from the survivors' average and with a push-sum weight of 1."""
    exchange = run.transport.exchange
    survivors = [replica for replica in run.replicas if replica.worker not in run.failures]
    for replica in run.replicas:
        # A shared replica has kept training, and the cumulative rule delivers the missed steps by itself.
        if replica.worker in run.failures and survivors and not isinstance(exchange, Cumulative):
            for layer in replica.layers:
                exchange.take(replica.worker, layer)  # Empties its queue, whose push-sum weight was written off.
            average_into(replica.flats, snapshot)  # Lost workers have zero weight in it.
            for buffer, current in zip(replica.buffers(), survivors[0].buffers(), strict=True):
                buffer.data.copy_(current)

    states = run.model_states
    if (lowest := states.get_survivor()) is not None:
        states.load(dict.fromkeys(run.failures, states.save(lowest)[lowest]))

    ledger = exchange.ledger
    for worker in run.failures:
        run.is_lost[worker] = 0
        for index in range(len(ledger.sent)):
            ledger.adjust(index, worker, 1 - ledger.mass(index, worker))
    run.failures.clear()
    run.budget.rewind(run.samples // run.budget.batch_size)


def _check_gpu_merge_order(method: Method) -> None:
    """Reject methods that need their GPU gossip merges to run in launch order, which processes cannot ensure."""
    exchange = method.exchange_rule()
    if exchange.in_order and not exchange.waits and not method.synchronous:
        raise ArgumentError(
            f"{method} does not support engine='processes' on GPUs. It updates push-sum weights when a merge is "
            "launched, but merges from different processes may run in another order. "
            "Use engine='threads' or exchange='average'."
        )


def _make_worker_plan(plan: Plan, model: nn.Module) -> Plan:
    """Return the `Plan` to send to worker processes, without the model factory and what only evaluation needs."""
    train = _make_worker_rows(plan)
    task = replace(plan.task, model=model, accuracy=None, metrics={}, predict=None, train=train, test=train)
    return replace(plan, model=model, task=task, on_evaluation=None)


def _make_worker_rows(plan: Plan) -> Rows:
    train = Rows(plan.task.train)
    if isinstance(prefetcher := train._prefetcher, Prefetcher):  # Workers get their batches from this process.
        train._worker_options = None
        train._prefetcher = RemotePrefetcher(is_gpu(plan.devices[0]) and prefetcher.processes.options.pin_memory)
        if not _may_read_dataset(plan):
            train.source = train._dataset = train.collate_fn = None
    return train


def _may_read_dataset(plan: Plan) -> bool:
    """Return whether workers run code that may read the dataset itself, even if it has loading processes."""
    return type(plan.task) is not Task or not is_builtin(plan.method)


def _make_updater(pool: WorkerPool, plan: Plan, imports_main: bool) -> Callable[[], None]:
    """Return a function that replaces the workers' copies of the training set, if it would send something else."""
    with hide_main_module(not imports_main):
        sent = hash_payload(_make_worker_rows(plan))
    last: SharedPayload | None = None  # It keeps the GPU tensors, whose IDs are in the hash, from being freed.

    def update_workers() -> None:
        nonlocal sent, last
        rows = _make_worker_rows(plan)
        payload = None
        with hide_main_module(not imports_main), explain_shared_memory_errors(ALTERNATIVE):
            if hash_payload(rows) != sent:  # Sending is slow, and would discard the samples that a copy has cached.
                payload = last = SharedPayload(rows)
                sent = hash_payload(rows)  # Tensors have moved into shared memory.
        pool.send_dataset(payload)

    return update_workers


def _assemble(plan: Plan, memory: SharedMemory | None = None, until: int | None = None) -> Assembly:
    assembly = Assembly(plan, RealClock(), memory, until)
    programs = assembly.programs()  # allocates the replicas; the parent never starts these threads
    if not is_builtin(plan.method):
        check_process_programs(plan, programs)
    return assembly


def _get_user_parts(plan: Plan) -> dict[str, Any]:
    """Return the objects that a user can supply, keyed by their descriptions in error messages."""
    parts = {
        "the model": plan.model,
        "the loss": plan.task.loss,
        "the method": plan.method,
        "the optimizer": plan.rule,
        "the schedule": plan.schedule,
        "the augmentation": plan.task.augment,
    }
    if plan.task.train.is_dataset:
        parts["the dataset"] = plan.task.train
    return parts
