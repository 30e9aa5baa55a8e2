"""One's own loop in several processes of this machine: what torchrun does, from a script or a notebook."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy
import torch
from torch.distributed import TCPStore  # type: ignore[attr-defined]
from torch.multiprocessing.spawn import ProcessExitedException, start_processes

from ...errors import WorkerLost, positive_int
from ..engines.process_state import begin_as_in
from ..engines.shared_payload import Parcel
from ..engines.spawning import check_importable, check_system, context_of, main_hidden, sharing_memory, suspects
from ..multinode.gather import pack, unpack
from ..multinode.rendezvous import Ranks

HERE = "127.0.0.1"


def launch(function: Callable[..., Any], ranks: int = 2, *arguments: Any, start: str = "forkserver") -> list[Any]:
    """Call a function in so many processes at once, each with a rank of its own, as torchrun would.

    Inside, `minilayup.layup` and ``torch.distributed.init_process_group`` find the other ranks.  Each process computes
    with one thread, starts processes of its own (a DataLoader's workers) in this platform's usual way, and draws
    random numbers of its own from NumPy and ``random``; torch's begin alike on all ranks until you seed them.

    Args:
        function: from a file that the processes can import (in a notebook: ``%%writefile my_loop.py``).
        start: "forkserver", which takes a moment, or "spawn", which starts Python anew, in seconds.  CUDA works with
            both.

    Returns: what each rank has returned: plain values and tensors, such as a ``state_dict()``.

    Raises:
        ArgumentError: if the processes could not import the function, or its arguments do not fit into shared memory.
        WorkerLost: if a process ends without a word; the others end, too.
        torch.multiprocessing.ProcessRaisedException: with the traceback of the first rank that fails; the others end.
    """
    check_system("use lu.layerwise, which trains in this process")
    positive_int("ranks", ranks)
    own_main = check_importable("the function", function)
    context_of(start)  # `start_processes` makes it again, by name: the forkserver is one for all
    store = TCPStore(HERE, 0, is_master=True, wait_for_workers=False)
    with tempfile.TemporaryDirectory(prefix="minilayup-") as folder:
        with main_hidden(not own_main), sharing_memory("load the data inside of the function"):
            given = (dict(os.environ), Parcel((function, arguments)), ranks, store.port, folder)
            context = start_processes(_one, given, nprocs=ranks, join=False, start_method=start)
        try:
            while not context.join():
                pass
        except ProcessExitedException as error:
            raise WorkerLost(f"{error}{suspects(own_main)}") from None
        finally:
            for process in context.processes:
                process.kill()
                process.join()
        return [unpack((Path(folder) / str(rank)).read_bytes()) for rank in range(ranks)]


def _one(rank: int, environment: dict[str, str], parcel: Parcel, ranks: int, port: int, folder: str) -> None:
    begin_as_in(environment)
    function, arguments = parcel.open()
    torch.set_num_threads(1)
    numpy.random.seed()  # the forkserver has given each rank a copy of one random state; Python's own begins anew
    os.environ |= {**Ranks(rank, ranks, rank, ranks, HERE, port).environment(), "TORCHELASTIC_USE_AGENT_STORE": "True"}
    (Path(folder) / str(rank)).write_bytes(pack(function(*arguments)))
