"""A launcher for ``torch.distributed`` programs that are defined in a notebook cell."""

from __future__ import annotations

import io
import linecache
import marshal
import pickle
import sys
from collections.abc import Callable
from contextlib import redirect_stdout
from types import CodeType
from typing import Any

import cloudpickle

from ...errors import ArgumentError
from ...runtime.loops.launch import launch


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    """A pickler that keeps the file names of code objects. cloudpickle drops them, but tracebacks need them."""

    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, CodeType):
            return marshal.loads, (marshal.dumps(obj),)
        return super().reducer_override(obj)


def run_ranks(function: Callable[[], object], world_size: int = 2) -> Any:
    """Call a function in several processes on this machine, as torchrun would, and show what each rank printed.

    Unlike `minilayup.launch`, this accepts a function from a notebook cell. Each rank gets a copy of the function and
    of the global variables that it uses.

    Args:
        function: A function without arguments. It may call ``torch.distributed.init_process_group("gloo")``.
        world_size: Number of processes.

    Returns:
        The function's return value on rank 0.

    Raises:
        ArgumentError: If the function cannot be copied to another process.
        torch.multiprocessing.ProcessRaisedException: If a rank raises an exception.
    """
    results, outputs = zip(*call_in_ranks(_call, world_size, serialize(function)))
    sys.stdout.write("".join(outputs))
    return results[0]


def serialize(function: Callable[..., object]) -> bytes:
    """Pickle a function together with the global variables that it uses.

    Raises:
        ArgumentError: If one of those variables cannot be pickled.
    """
    file = io.BytesIO()
    try:
        _Pickler(file).dump(function)
    except Exception as error:
        raise ArgumentError(
            f"The function cannot be copied to another process ({error}). Create that object inside the function."
        ) from None
    return file.getvalue()


def call_in_ranks(function: Callable[..., Any], world_size: int, *arguments: Any) -> list[tuple[Any, str]]:
    """Call an importable function with `minilayup.launch`, and return each rank's result and printed output.

    Tracebacks in the ranks quote the lines of notebook cells.
    """
    # A notebook's cells exist only in linecache, as entries without a modification time.
    cells = {name: entry for name, entry in linecache.cache.copy().items() if len(entry) == 4 and entry[1] is None}
    return launch(_run_rank, world_size, function, arguments, cells)


def _run_rank(function: Callable[..., Any], arguments: tuple[Any, ...], cells: dict[str, Any]) -> tuple[Any, str]:
    linecache.cache.update(cells)
    with redirect_stdout(io.StringIO()) as output:
        result = function(*arguments)
    return result, output.getvalue()


def _call(payload: bytes) -> Any:
    return pickle.loads(payload)()
