"""A single-node alternative to torchrun that can be called from a script or a notebook."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy
import torch
from torch.distributed import TCPStore  # type: ignore[attr-defined]
from torch.multiprocessing.spawn import ProcessExitedException, start_processes

from ...errors import WorkerLost, positive_int
from ..engines.process_state import inherit_environment
from ..engines.shared_payload import SharedPayload
from ..engines.spawning import (
    check_importable,
    check_system,
    explain_shared_memory_errors,
    get_context,
    hide_main_module,
    suggest_startup_fixes,
)

LOOPBACK = "127.0.0.1"


def launch(function: Callable[..., Any], ranks: int = 2, *arguments: Any, start: str = "forkserver") -> list[Any]:
    """Call a function in several processes on this machine, each with its own rank, as torchrun would.

    Inside the function, `minilayup.layup` and ``torch.distributed.init_process_group`` find the other ranks. Each
    process uses one intra-op thread and starts its subprocesses, such as ``DataLoader`` workers, with the platform's
    default method. NumPy and ``random`` are seeded differently on each rank. PyTorch's RNG state is the same on all
    ranks until you seed it.

    Args:
        function: A function defined in an importable file. In a notebook, create one with ``%%writefile my_loop.py``.
        ranks: Number of processes.
        *arguments: Positional arguments for the function.
        start: The start method: "forkserver" is fast, and "spawn" takes seconds to start a new interpreter. CUDA works
            with both.

    Returns:
        The return value of each rank. It must consist of plain values and tensors, like a ``state_dict()``.

    Raises:
        ArgumentError: If the function cannot be imported or its arguments do not fit into shared memory.
        WorkerLost: If a process dies without raising an exception. The other processes are terminated.
        torch.multiprocessing.ProcessRaisedException: If a rank raises an exception, with the traceback of the first
            rank that did. The other processes are terminated.
    """
    check_system("use lu.layerwise, which trains in this process")
    positive_int("ranks", ranks)
    needs_main = check_importable("the function", function)
    get_context(start)  # Configures the process-wide forkserver, which `start_processes` looks up by name.
    store = TCPStore(LOOPBACK, port=0, is_master=True, wait_for_workers=False)

    with tempfile.TemporaryDirectory(prefix="minilayup-") as folder:
        result_paths = [Path(folder) / str(rank) for rank in range(ranks)]
        with hide_main_module(not needs_main), explain_shared_memory_errors("load the data inside the function"):
            run_rank = partial(
                _run_rank,
                world_size=ranks,
                port=store.port,
                environment=dict(os.environ),
                payload=SharedPayload((function, arguments), move_weights=True),
                result_paths=result_paths,
            )
            context = start_processes(run_rank, nprocs=ranks, join=False, start_method=start)

        try:
            while not context.join():
                pass
        except ProcessExitedException as error:
            raise WorkerLost(f"{error}{suggest_startup_fixes(needs_main)}") from None
        finally:
            for process in context.processes:
                process.kill()
                process.join()
        return [torch.load(path, weights_only=True, map_location="cpu") for path in result_paths]


def _run_rank(
    rank: int,
    *,
    world_size: int,
    port: int,
    environment: dict[str, str],
    payload: SharedPayload,
    result_paths: list[Path],
) -> None:
    """Set up a child process as torchrun would, call the user's function and save its return value."""
    from ..multinode.rendezvous import Ranks  # Deferred because it loads ZeroMQ.

    inherit_environment(environment)
    function, arguments = payload.open()
    torch.set_num_threads(1)
    numpy.random.seed()  # Every rank inherits the forkserver's NumPy RNG state. Python's `random` reseeds itself.

    ranks = Ranks(rank=rank, ranks=world_size, local=rank, here=world_size, address=LOOPBACK, port=port)
    os.environ.update(ranks.environment(), TORCHELASTIC_USE_AGENT_STORE="True")
    torch.save(function(*arguments), result_paths[rank])
