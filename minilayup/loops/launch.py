"""A single-node alternative to torchrun that can be called from a script or a notebook."""

import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from multiprocessing.connection import wait
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import cloudpickle
import numpy
import torch
from torch.distributed import TCPStore  # type: ignore[attr-defined]
from torch.multiprocessing.spawn import ProcessExitedException, start_processes

from ..errors import WorkerLost, positive_int
from ..host.children import is_running, make_temporary_folder, signal_group, wait_for_parent_exit
from ..host.process_state import LOOPBACK, LOOPBACK_INTERFACES, reset_start_method
from ..host.shared_payload import SharedPayload
from ..host.signals import DeferredSignals
from ..host.spawning import (
    START_LOCK,
    StartArgument,
    check_importable,
    check_system,
    explain_shared_memory_errors,
    get_context,
    hide_main_module,
    suggest_startup_fixes,
)
lazy from ..runtime.network.rendezvous import Ranks  # It loads ZeroMQ.

GRACE_SECONDS = 30.0  # Time for the ranks to save and exit after a signal, as in torchrun.
POLL_SECONDS = 0.1  # A signal that reaches another thread is handled only when the main thread wakes up.


def launch(function: Callable[..., Any], ranks: int = 2, *arguments: Any, start: str = "forkserver") -> list[Any]:
    """Call a function in several processes on this machine, each with its own rank, as torchrun would.

    Inside the function, `minilayup.layup` and ``torch.distributed.init_process_group`` find the other ranks. Each
    process uses one intra-op thread and starts its subprocesses, such as ``DataLoader`` workers, with the platform's
    default method. The ranks inherit PyTorch's precision, cuDNN and determinism settings. They listen only on
    loopback, whatever ``GLOO_SOCKET_IFNAME`` and ``NCCL_SOCKET_IFNAME`` say.

    PyTorch, NumPy and ``random`` are seeded differently on each rank and in each call. For a model or a data split that
    must be equal on all ranks, call ``torch.manual_seed`` inside the function, or at the top level of its file. With
    ``start="fork"``, the ranks do not import that file again. Their PyTorch seed is then a number from the caller's
    generator plus the rank, so a seeded caller is reproducible.

    Ctrl-C and SIGTERM are passed on to the ranks, which then have 30 seconds to save a checkpoint and exit. A second
    Ctrl-C kills them at once. If the calling process is killed, the ranks receive SIGTERM. Ctrl-Z is not passed on.

    Args:
        function: A function defined in an importable file. In a notebook, create one with ``%%writefile my_loop.py``.
        ranks: Number of processes.
        *arguments: Positional arguments for the function.
        start: The start method: "forkserver" is fast, and "spawn" takes seconds to start a new interpreter. CUDA works
            with both. If other code, such as a ``DataLoader``, has started the fork server, "spawn" is used instead.

    Returns:
        The return value of each rank. Tensors are returned on the CPU. The value must be picklable and fit into the
        temporary folder.

    Raises:
        ArgumentError: If the function cannot be imported or its arguments do not fit into shared memory.
        WorkerLost: If a process ends without a result or an exception. If it crashed, the others are terminated.
        torch.multiprocessing.ProcessRaisedException: If a rank raises an exception, with the traceback of the first
            rank that did. The other processes are terminated.
        KeyboardInterrupt: After Ctrl-C, once the ranks have exited.
        SystemExit: With status 143 after SIGTERM, likewise.
    """
    check_system("use lu.layerwise, which trains in this process")
    positive_int("ranks", ranks)
    needs_main = check_importable("the function", function)
    start = get_context(start).get_start_method()  # `start_processes` takes a name instead of a context.
    server = socket.create_server((LOOPBACK, 0))  # TCPStore itself would listen on all addresses.
    _, port = server.getsockname()
    store = TCPStore(LOOPBACK, port, is_master=True, wait_for_workers=False, master_listen_fd=server.detach())

    with (
        DeferredSignals(on_signal=lambda: None, active=True) as signals,
        make_temporary_folder() as folder,
    ):
        result_paths = [Path(folder) / str(rank) for rank in range(ranks)]
        processes = []
        error_files = []
        try:
            with hide_main_module(not needs_main), explain_shared_memory_errors("load the data inside the function"):
                is_pickled = start != "fork"
                run_rank = partial(
                    _run_rank,
                    world_size=ranks,
                    port=store.port,
                    payload=SharedPayload((function, arguments), move_weights=True),
                    result_paths=result_paths,
                    has_own_session=signals.is_active,
                    fork_seed=None if is_pickled else int(torch.randint(2**62, (), device="cpu")),
                )
                target = StartArgument(run_rank, dict(os.environ), seed=None) if is_pickled else run_rank
                with hide_main_module(is_pickled):
                    context = start_processes(target, nprocs=ranks, join=False, start_method=start)
            processes = context.processes
            error_files = context.error_files
            while not signals.received:
                # After a failure, `join` waits for the other ranks for up to 30 s, so it must not hold `START_LOCK`.
                if _poll_ranks(processes) and context.join(POLL_SECONDS):
                    break
        except ProcessExitedException as error:
            if not signals.received:
                raise WorkerLost(f"{error}{suggest_startup_fixes(needs_main)}") from None
        except OSError, EOFError:
            if not signals.received:  # Otherwise the signal has ended the forkserver while it was starting.
                raise
        finally:
            signals.message = _stop_ranks(processes, signals.received or signal.SIGTERM)
            for file in error_files:  # PyTorch leaves the tracebacks of failed ranks in the temporary folder.
                Path(file).unlink(missing_ok=True)

        if not signals.received and all(path.exists() for path in result_paths):
            # Only this user can write to the folder, so its files are as trusted as the function itself.
            return [torch.load(path, weights_only=False, map_location="cpu") for path in result_paths]
    raise WorkerLost("A rank ended without returning a result, because of a signal or a call of sys.exit().")


def _poll_ranks(processes: Sequence[BaseProcess]) -> bool:
    """Return whether all ranks have exited or one has failed. If not, wait briefly for a rank to exit."""
    with START_LOCK:
        exit_codes = [process.exitcode for process in processes]
    if None not in exit_codes or any(exit_codes):
        return True
    wait([process.sentinel for process, code in zip(processes, exit_codes) if code is None], POLL_SECONDS)
    return False


def _stop_ranks(processes: Sequence[BaseProcess], number: int) -> str:
    """Send a signal to the ranks, kill those that are left after `GRACE_SECONDS`, and describe the outcome."""

    def find_running() -> dict[int, int]:
        # is_alive() would not do: a signal to the whole job ends the forkserver, whose children then count as failed.
        pids = {rank: process.pid for rank, process in enumerate(processes) if process.exitcode != 0}
        return {rank: pid for rank, pid in pids.items() if pid is not None and is_running(pid)}

    deadline = time.monotonic() + GRACE_SECONDS
    try:
        for pid in find_running().values():
            signal_group(pid, number)
        while find_running() and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
    finally:
        killed = find_running()
        for pid in killed.values():
            signal_group(pid, signal.SIGKILL)
        for process in processes:
            process.join()
    return f"Ranks {list(killed)} were killed after {GRACE_SECONDS:g} s." if killed else "All ranks have exited."


def _run_rank(
    rank: int,
    *,
    world_size: int,
    port: int,
    payload: SharedPayload,
    result_paths: list[Path],
    has_own_session: bool,
    fork_seed: int | None,
) -> None:
    """Set up a child process as torchrun would, call the user's function and save its return value."""
    if has_own_session:
        os.setsid()  # Otherwise Ctrl-C would arrive twice, from the terminal and the parent, and interrupt the save.
        if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:  # As in a background job of a shell script.
            signal.signal(signal.SIGINT, signal.default_int_handler)
    threading.Thread(target=_stop_after_parent, name="parent-watcher", daemon=True).start()

    reset_start_method()
    if fork_seed is not None:  # A forked rank has copies of the parent's generators.
        torch.manual_seed(fork_seed + rank)
    function, arguments = payload.open()
    torch.set_num_threads(1)
    numpy.random.seed()  # Every rank inherits the forkserver's NumPy RNG state. Python's `random` reseeds itself.

    ranks = Ranks(rank=rank, ranks=world_size, local=rank, here=world_size, address=LOOPBACK, port=port)
    os.environ.update(ranks.environment() | LOOPBACK_INTERFACES, TORCHELASTIC_USE_AGENT_STORE="True")
    try:
        result = function(*arguments)
        if result_paths[rank].parent.exists():  # It is deleted if the parent has been killed.
            torch.save(result, result_paths[rank], pickle_module=cloudpickle)
    except KeyboardInterrupt as interrupt:
        if interrupt.args:  # It says where the checkpoint is, and PyTorch would discard it.
            sys.stderr.write(f"minilayup: Stopped by Ctrl-C. {interrupt}\n")
        raise


def _stop_after_parent() -> None:
    """Stop this rank as `_stop_ranks` would, once the parent process has been killed."""
    wait_for_parent_exit()
    for number in (signal.SIGTERM, signal.SIGKILL):
        signal_group(os.getpid(), number)
        time.sleep(GRACE_SECONDS)
