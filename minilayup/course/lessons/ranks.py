"""A launcher for ``torch.distributed`` programs that are defined in a notebook cell."""

import io
import linecache
import marshal
import os
import pickle
import signal
import sys
from collections.abc import Callable
from contextlib import redirect_stdout
from pathlib import Path
from types import CodeType
from typing import Any

from ...errors import ArgumentError
from ...host.children import make_temporary_folder
from ...host.code_pickler import FunctionPickler
from ...loops.launch import launch


class _FileNamePickler(FunctionPickler):
    """A pickler that keeps the file names of code objects. cloudpickle drops them, but tracebacks need them."""

    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, CodeType):
            return marshal.loads, (marshal.dumps(obj),)
        return super().reducer_override(obj)


def run_ranks(function: Callable[[], object], world_size: int = 2) -> Any:
    """Call a function in several processes on this machine, as torchrun would, and show what each rank printed.

    Unlike `minilayup.launch`, this accepts a function from a notebook cell. Each rank gets a copy of the function and
    of the global variables that it uses. The output appears in rank order when the ranks end, also if one raises an
    exception or you interrupt the kernel because they hang.

    Args:
        function: A function without arguments. It may call ``torch.distributed.init_process_group("gloo")``.
        world_size: Number of processes.

    Returns:
        The function's return value on rank 0.

    Raises:
        ArgumentError: If the function cannot be copied to another process.
        torch.multiprocessing.ProcessRaisedException: If a rank raises an exception.
    """
    with make_temporary_folder() as folder:
        try:
            return call_in_ranks(_call, world_size, serialize(function), folder)[0]
        finally:
            for rank in sorted(os.listdir(folder), key=int):
                sys.stdout.write(Path(folder, rank).read_text("utf-8", errors="replace"))


def serialize(function: Callable[..., object]) -> bytes:
    """Pickle a function together with the global variables that it uses.

    Raises:
        ArgumentError: If one of those variables cannot be pickled.
    """
    file = io.BytesIO()
    try:
        _FileNamePickler(file).dump(function)
    except Exception as error:
        raise ArgumentError(
            f"The function cannot be copied to another process ({error}). Create that object inside the function."
        ) from None
    return file.getvalue()


def call_in_ranks(function: Callable[..., Any], world_size: int, *arguments: Any) -> list[Any]:
    """Call an importable function with `minilayup.launch`, and return each rank's result.

    Tracebacks in the ranks quote the lines of notebook cells.
    """
    # A notebook's cells exist only in linecache, as entries without a modification time.
    cells = {name: entry for name, entry in linecache.cache.copy().items() if len(entry) == 4 and entry[1] is None}
    return launch(_run_rank, world_size, function, arguments, cells)


def _run_rank(function: Callable[..., Any], arguments: tuple[Any, ...], cells: dict[str, Any]) -> Any:
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Python's handler cannot run while a collective blocks.
    linecache.cache.update(cells)
    return function(*arguments)


def _call(payload: bytes, folder: str) -> Any:
    """Call a pickled function, and write what it prints to an unbuffered file, which outlives a killed rank."""
    file = io.FileIO(Path(folder, os.environ["RANK"]), "w")
    with io.TextIOWrapper(file, "utf-8", write_through=True) as output, redirect_stdout(output):
        return pickle.loads(payload)()
