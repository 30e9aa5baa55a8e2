"""The process of one worker: the same run, put together over the same memory, and this worker's programs."""

from __future__ import annotations

import contextlib
import gc
import os
import pickle
import shutil
import signal
import socket
import traceback
from datetime import timedelta
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NoReturn

import torch
from torch import Tensor
from torch.distributed import FileStore  # type: ignore[attr-defined]
from torch.nn.parallel import DistributedDataParallel

from ...clocks import RealClock
from ...memory import SharedMemory
from ...plan import Plan
from ...run import Diverged
from ...threads import ProgramError
from ..comm.collectives import GroupMeeting, Meeting
from ..comm.pending import backend
from ..results.snapshot import Snapshot
from .assembly import Assembly
from .process_state import begin_as_in, seeded
from .shared_payload import Parcel


def main(
    environment: dict[str, str],
    rank: int,
    parcel: Parcel,
    blocks: dict[str, Tensor],
    folder: str,
    pipe: Connection,
    left: dict[str, Any],
) -> None:
    """Entry of the process: say "ready", wait for the common start, run, and say what became of it.

    environment: the parent's variables, which files that are imported when the parcel is opened may look at.
    """
    begin_as_in(environment)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is the parent's; it tells us
    torch.set_num_threads(1)
    try:
        _train_and_tell(rank, parcel, blocks, Path(folder), pipe, left)
    except OSError:  # nobody hears us
        _end_as_orphan(Path(folder))
    finally:
        pipe.close()
        # What a process has open of another one's GPU memory and does not close stays there until that one ends, too.
        blocks.clear()
        gc.collect()
        if torch.distributed.is_available() and torch.distributed.is_initialized():
            # Without an orderly farewell: a peer may be gone, and then it would wait for it.
            os._exit(0)


def _train_and_tell(
    rank: int, parcel: Parcel, blocks: dict[str, Tensor], folder: Path, pipe: Connection, left: dict[str, Any]
) -> None:
    try:
        plan: Plan = parcel.open()
        with seeded(plan.seed * 1_000_003 + rank):
            pipe.send(("done", _train(rank, plan, blocks, folder, pipe, left)))
    except BaseException as error:
        cause = error.__cause__ if isinstance(error, ProgramError) and error.__cause__ else error
        where = "".join(traceback.format_exception(cause))
        text = str(error) if isinstance(error, (ProgramError, Diverged)) else repr(error)
        pipe.send(("failed", text, _sendable(cause), where))


def _train(
    rank: int, plan: Plan, blocks: dict[str, Tensor], folder: Path, pipe: Connection, left: dict[str, Any]
) -> dict[str, object]:
    clock = RealClock()
    memory = SharedMemory(blocks, str(folder / "lock"), fresh=False)
    if plan.method.synchronous:
        _join_group(rank, plan, folder)
    meeting = GroupMeeting if plan.method.synchronous else Meeting
    whole = Assembly(plan, clock, memory, left["until"], meeting=meeting)
    run, evaluator = whole.run, whole.evaluator

    def to_file(snapshot: Snapshot) -> None:
        partial = folder / f"{snapshot.samples}-{rank}.part"
        torch.save(vars(snapshot), partial)
        partial.rename(folder / f"{snapshot.samples:015}-{rank}.snapshot")

    evaluator.keep = to_file
    programs = [p for p in whole.programs() if p.worker % plan.method.workers == rank]
    if left["stream"] is not None:
        clock.stream = torch.frombuffer(bytearray(left["stream"]), dtype=torch.uint8)
    run.random(rank).setstate(left["worker"])
    pipe.send(("ready",))
    clock.start_at(pipe.recv())

    def tick() -> None:
        try:
            if pipe.poll():
                pipe.recv()
                clock.stop()
        except (EOFError, OSError):
            _end_as_orphan(folder)

    clock.run(programs, tick)
    recorded = {p.index: run.trace.export(p.index) for p in programs}
    assert clock.stream is not None
    # As bytes: a tensor would be fetched from this process, which will be gone.
    left = {"stream": clock.stream.numpy().tobytes(), "worker": run.random(rank).getstate()}
    return {"ended": clock.ended, "recorded": recorded, **left}


def _end_as_orphan(folder: Path) -> NoReturn:
    """The parent is gone: nobody is left to tidy up but the workers.  The first of them moves the folder away, so that
    no program can write another snapshot into it while it is removed."""
    moved = folder.with_name(f"{folder.name}-left")
    with contextlib.suppress(OSError):
        folder.rename(moved)
        shutil.rmtree(moved, ignore_errors=True)
    os._exit(1)


def _join_group(rank: int, plan: Plan, folder: Path) -> None:
    """One ``torch.distributed`` group of all workers of this machine."""
    loopback = [name for _, name in socket.if_nameindex() if name in ("lo", "lo0")]
    if loopback:
        os.environ.setdefault("GLOO_SOCKET_IFNAME", loopback[0])
    devices = {plan.devices[w % len(plan.devices)] for w in range(plan.method.workers)}
    store = FileStore(str(folder / "store"), plan.method.workers)
    torch.distributed.init_process_group(
        backend(plan.devices[0], a_gpu_each=len(devices) == plan.method.workers),
        store=store,
        rank=rank,
        world_size=plan.method.workers,
        timeout=timedelta(minutes=10),
    )
    if plan.method.needs_processes:  # what the first of these imports, for seconds, is not to count as training
        DistributedDataParallel(torch.nn.Linear(1, 1).to(plan.devices[rank % len(plan.devices)]))


def _sendable(error: BaseException) -> BaseException | None:
    """The exception itself, if it survives the way to the parent."""
    try:
        copy = pickle.loads(pickle.dumps(error))
    except Exception:
        return None
    return copy if isinstance(copy, BaseException) else None
