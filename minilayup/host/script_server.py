"""A fork server that has imported the running script, as the one that a plain ``DataLoader`` starts has.

Python has only one fork server. The process engine needs it without the script, whose top level may initialize CUDA.
Loading processes therefore come from a second one. Its children inherit the script's top level instead of repeating it.
Python does not preload a script that was started with ``-m``, which each child then imports.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from multiprocessing import forkserver

from .code_pickler import is_script_importable
from .spawning import PRELOAD, START_LOCK


@contextmanager
def use_script_server() -> Iterator[None]:
    """Let the start method "forkserver" use the second server. It starts on first use, and lasts until Python exits."""
    with START_LOCK:
        server = _get_server(os.getpid())
        modules = forkserver._forkserver._preload_modules  # type: ignore[attr-defined]
        if modules == PRELOAD:  # The program has not chosen these.
            modules = ["__main__"]
        if not is_script_importable():  # Each child imports the dataset's libraries, and `PRELOAD` does most of that.
            modules = [*(name for name in modules if name != "__main__"), *PRELOAD]
        server.set_forkserver_preload([*modules, "minilayup.host.server_signals"])
        server.ensure_running()

        connect = forkserver.connect_to_new_process
        forkserver.connect_to_new_process = server.connect_to_new_process
        try:
            yield
        finally:
            forkserver.connect_to_new_process = connect


@cache
def _get_server(pid: int) -> forkserver.ForkServer:
    """Return the server of a process. A forked process cannot use that of its parent."""
    return forkserver.ForkServer()
