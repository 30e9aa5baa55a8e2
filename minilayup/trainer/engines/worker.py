"""A worker process of the process engine. It rebuilds the run over shared memory and runs one worker's threads.

The worker sends `Ready` through its pipe, receives the common clock origin, trains, and sends `Finished` or `Failed`.
Any further message from the parent stops training. On a second pipe, the parent asks for the model's state, or
sends a changed dataset. On a third, the worker asks for its batches if the task has loading processes.
"""

import gc
import os
import pickle
import signal
import threading
import traceback
import weakref
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Literal

import torch
from torch import Tensor
from torch.distributed import FileStore, Store  # type: ignore[attr-defined]
from torch.nn.parallel import DistributedDataParallel

from ...data.generators import branch_generators
from ...data.samples import Rows
from ...host.children import exit_with_parent
from ...host.packing import pack, unpack
from ...host.process_state import get_library_rng_states, reset_start_method, seeded, set_library_rng_states
from ...host.shared_payload import SharedPayload, verify_blocks
from ...host.signals import handle_in_this_process
from ...loading.remote import RemotePrefetcher
from ...runtime.comm.collectives import PollingCollectives, ProcessGroupCollectives
from ...runtime.comm.pending import choose_backend, connect_gpus, init_group_on
from ...runtime.gpu.streams import select_device, synchronize
from ...runtime.method import Method
from ...runtime.run import Diverged, Run
from ...runtime.scheduling.clocks import RealClock
from ...runtime.scheduling.threads import ProgramError, Stop
from ...weights.memory import SharedMemory
from ..checkpoint.device_rng import get_device_rng_states, set_device_rng_states
from ..config.plan import Plan
from .assembly import Assembly, get_worker_programs

COLLECTIVE_TIMEOUT = timedelta(days=1)  # A collective waits during evaluations. The parent detects hung workers.

# The parent asks a paused worker for the model's state, to copy its data to the GPU again, or to use other data.
type Question = Literal["state", "refresh"] | SharedPayload


@dataclass(frozen=True)
class WorkerConfig:
    """The startup arguments of a worker process.

    Attributes:
        rank: The worker's index.
        device: The device to select as the current one.
        seed: Seed for the RNGs that have no saved state.
        payload: The pickled `Plan`.
        blocks: The shared memory that holds the run's state, as one uint8 tensor per device.
        folder: Temporary directory for the lock file and the process group's store.
        until: Total sample count at which to pause for a checkpoint, or None to use up the budget.
        rng_states: The `Finished.rng_states` of all workers that have trained before.
        peer_rng_state: The state of the RNG that selects this worker's peers.
        pause_state: The shared memory through which all clocks of the run pause together.
        trace_counts: The result of `Trace.save` before this segment.
        model_states: The worker's entry of `ModelStates.save`, packed.
        is_watched: Whether to send `Progress` about ten times per second.
        is_saved: Whether the parent writes a checkpoint after SIGTERM, for which the worker must finish its batch.
    """

    rank: int
    device: torch.device
    seed: int
    payload: SharedPayload
    blocks: dict[str, Tensor]
    folder: Path
    until: int | None
    rng_states: dict[str, Any]
    peer_rng_state: tuple[Any, ...]
    pause_state: Tensor
    trace_counts: list[Any]
    model_states: bytes
    is_watched: bool
    is_saved: bool


class Ready:
    """A worker's message to the parent process that it is ready to train."""


@dataclass(frozen=True)
class Progress:
    """A worker's message during training, with `Trace.export_counts` by thread. It also announces a pause."""

    traces: dict[int, Any]


@dataclass(frozen=True)
class Finished:
    """A worker's message to the parent process after training.

    Attributes:
        seconds: The clock time at which the worker's last thread ended.
        threads: Each thread's exported trace and `Program.cpu_seconds`, keyed by thread index.
        rng_states: The final RNG states of PyTorch, Python, NumPy and the worker's GPUs, under the keys that
            checkpoints store. Unlike tensors, these plain values can be received after the sender exits.
        peer_rng_state: The final state of the RNG that selects the worker's peers.
        warnings: Messages for the parent to issue as warnings.
        model_states: The result of `ModelStates.save`, packed.
    """

    seconds: float
    threads: dict[int, tuple[Any, float]]
    warnings: list[str]
    rng_states: dict[str, Any]
    peer_rng_state: tuple[Any, ...]
    model_states: bytes


@dataclass(frozen=True)
class Failed:
    """A worker's message to the parent process after an exception.

    Attributes:
        message: The error message to show.
        cause: The original exception, or a `RuntimeError` with its traceback if it cannot be pickled.
    """

    message: str
    cause: BaseException


def main(config: WorkerConfig, pipe: Connection, state_pipe: Connection, batch_pipe: Connection | None) -> None:
    """Run a worker process and report its outcome to the parent through ``pipe``."""
    threading.Thread(target=exit_with_parent, daemon=True).start()
    reset_start_method()
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles Ctrl-C and stops the workers
    if config.is_saved:
        handle_in_this_process(signal.SIGTERM, lambda _: None)  # SLURM signals every process of a job
    torch.set_num_threads(1)
    gc.freeze()  # the collection below need not scan the modules that are already imported
    try:
        _train_and_report(config, pipe, state_pipe, batch_pipe)
    except OSError:  # the pipe to the parent is broken
        exit_with_parent()
    finally:
        pipe.close()
        # CUDA IPC memory that a worker does not release stays allocated until the parent exits.
        config.blocks.clear()
        config.payload.gpu_tensors.clear()
        gc.collect()
        if torch.distributed.is_initialized():
            os._exit(0)  # skip the process group's teardown, which would wait for dead peers


def _train_and_report(
    config: WorkerConfig, pipe: Connection, state_pipe: Connection, batch_pipe: Connection | None
) -> None:
    try:
        select_device(config.device)
        verify_blocks(config.blocks)
        plan: Plan = config.payload.open()
        if isinstance(prefetcher := plan.task.train._prefetcher, RemotePrefetcher):
            assert batch_pipe is not None
            prefetcher.connect(batch_pipe)
        with seeded(config.seed):
            pipe.send(_train(plan, config, pipe, state_pipe))
    except BaseException as error:
        pipe.send(_describe_failure(error))


def _describe_failure(error: BaseException) -> Failed:
    cause = error.__cause__ if isinstance(error, ProgramError) and error.__cause__ else error
    message = str(error) if isinstance(error, (ProgramError, Diverged)) else repr(error)
    return Failed(message, _make_picklable(cause))


def _train(plan: Plan, config: WorkerConfig, pipe: Connection, state_pipe: Connection) -> Finished:
    rank = config.rank
    clock = RealClock()
    memory = SharedMemory(config.blocks, str(config.folder / "lock"), fresh=False)
    if plan.method.synchronous:
        workers = plan.method.workers
        store = FileStore(str(config.folder / "store"), workers)
        one_gpu_per_rank = len(set(plan.devices[:workers])) == workers
        join_process_group(plan.method, rank, config.device, store, one_gpu_per_rank, COLLECTIVE_TIMEOUT)
    collectives = ProcessGroupCollectives if plan.method.synchronous else PollingCollectives

    assembly = Assembly(plan, clock, memory, config.until, meeting=collectives)
    run = assembly.run
    messages: set[str] = set()
    run._on_warning = messages.add
    run.trace.load(config.trace_counts)
    clock.share_pauses(config.pause_state)
    assembly.programs()
    programs = get_worker_programs(run, rank)
    run.model_states.device = config.device
    run.model_states.load(unpack(config.model_states))
    devices = plan.devices if run.workers == 1 else [config.device]  # a model in blocks spans all devices
    _seed_dataset(run, rank, run.task.train)
    if torch_state := config.rng_states.get(str(rank)):
        clock.rng_state = torch.tensor(torch_state, dtype=torch.uint8)
    set_library_rng_states(config.rng_states.get(f"libraries {rank}"))
    set_device_rng_states(devices, config.rng_states.get(f"devices {rank}"), run.samples)
    run.random(rank).setstate(config.peer_rng_state)

    def on_tick() -> None:
        if pipe.poll():
            pipe.recv()
            clock.stop()
        elif config.is_watched and not clock.is_paused:
            pipe.send(Progress({program.index: run.trace.export_counts(program.index) for program in programs}))

    announced = None

    def on_pause() -> None:
        nonlocal announced
        if announced != clock.now():  # Once per pause, because the parent does not read while it evaluates.
            announced = clock.now()
            pipe.send(Progress({}))

    def on_ready() -> None:
        pipe.send(Ready())
        origin = pipe.recv()
        if origin == "stop":
            raise Stop
        clock.start_at(origin)

    clock.on_pause = on_pause
    clock.on_ready = on_ready
    threading.Thread(target=_serve, args=[weakref.ref(run), rank, state_pipe], daemon=True).start()
    clock.run(programs, on_tick)

    assembly.warn_about_replaced_state()
    return Finished(
        seconds=clock.ended,
        warnings=list(messages),
        threads={program.index: (run.trace.export(program.index), program.cpu_seconds) for program in programs},
        rng_states={
            str(rank): clock.rng_state.tolist(),
            f"libraries {rank}": get_library_rng_states(),
            f"devices {rank}": get_device_rng_states(devices),
        },
        peer_rng_state=run.random(rank).getstate(),
        model_states=pack(run.model_states.save()),
    )


def _serve(get_run: Callable[[], Any], rank: int, pipe: Connection) -> None:
    """Answer each request of `WorkerPool._ask` at once. The reference to the run is weak, to let it be freed."""
    with pipe, suppress(EOFError, OSError):  # The parent has ended the run.
        while pipe.poll(None) and get_run():
            pipe.send(_answer(get_run(), rank, pipe.recv()))


def _answer(run: Run, rank: int, request: Question) -> bytes | Failed | None:
    select_device(run.device(rank))
    if request == "state":
        return pack(run.model_states.save(is_update=True))
    try:
        rows = run.task.train
        if isinstance(request, SharedPayload):
            received = request.open()
            _seed_dataset(run, rank, received)
            rows.source, rows._dataset, rows.collate_fn = received.source, received._dataset, received.collate_fn
        rows._refresh()
        synchronize(run.devices)
    except Exception as error:
        return _describe_failure(error)
    return None


def _seed_dataset(run: Run, rank: int, rows: Rows) -> None:
    """Give the generators of a new copy of the training set numbers that no other copy has drawn."""
    if rows.is_dataset:
        branch_generators(rows, (run.seed, rank, run.samples))


def join_process_group(
    method: Method, rank: int, device: torch.device, store: Store, one_gpu_per_rank: bool, timeout: timedelta
) -> None:
    """Create the default process group with one rank per worker, and do the setup that is not training time."""
    backend = choose_backend(device, one_gpu_per_rank)
    init_group_on(device, backend, store=store, rank=rank, world_size=method.workers, timeout=timeout)
    connect_gpus(device)
    if method.needs_processes:  # The first DDP instance spends seconds on imports.
        DistributedDataParallel(torch.nn.Linear(1, 1).to(device))


def _make_picklable(error: BaseException) -> BaseException:
    """Return a copy of an exception, or a `RuntimeError` with its traceback if it does not survive pickling."""
    with suppress(Exception):
        if isinstance(copy := pickle.loads(pickle.dumps(error)), BaseException):
            return copy
    return RuntimeError(f"Traceback of the worker process:\n{''.join(traceback.format_exception(error))}")
