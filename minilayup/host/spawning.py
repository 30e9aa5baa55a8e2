"""Prerequisites for starting worker processes: a supported platform, picklable code and enough shared memory."""

import errno
import io
import os
import pickle
import secrets
import shutil
import sys
import tempfile
import threading
import types
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from importlib.util import find_spec
from multiprocessing import forkserver, spawn
from typing import Any, NamedTuple

import torch
import torch.multiprocessing as mp

from ..core.gpu import is_gpu
from ..errors import ArgumentError
from .children import make_temporary_folder
from .code_pickler import is_script_importable
from .process_state import inherit_environment
from .shared_payload import ChildPickler, PayloadPickler

SHARED_MEMORY = "/dev/shm"
MIN_FREE_DISK_BYTES = 2**24
PRELOAD = ["minilayup.host.preload"]
# PyTorch's initial seed in the process engine's workers, which import the script again after each checkpoint. This
# process's own seed would make them repeat the numbers that it has drawn.
CHILD_SEED = secrets.randbits(63)
# While one thread hides the script, no other may pickle code or start a process. Starting one also polls all children,
# so hold this lock to read an exit code that is reported: the second of two concurrent readers gets a wrong one.
START_LOCK = threading.RLock()

IMPORT_HINT = "Move it to a separate file and import it from there (in a notebook, use %%writefile my_task.py)."
UNPICKLABLE_HINT = (
    "Leave that object out in its owner's __getstate__, and create it again on first use. Or make it a global variable "
    "of a separate file that also defines the code that uses it (in a notebook, use %%writefile my_task.py)."
)
MAIN_GUARD_HINT = (
    "Each worker imports your script to find the classes and functions defined in it. If the script starts training "
    'on import, guard that code with: if __name__ == "__main__":'
)
EXPANDABLE_SEGMENTS_HINT = (
    "PYTORCH_CUDA_ALLOC_CONF enables expandable_segments, and many containers do not let processes share such GPU "
    "memory. Restart without this setting"
)


def check_system(instead: str) -> None:
    """Reject multi-process training on Windows, which lacks the file locks and sockets that it needs.

    Args:
        instead: An alternative to suggest in the error message, such as "use engine='threads'".
    """
    if find_spec("fcntl") is None:
        raise ArgumentError(f"Multi-process training needs Linux or macOS. Run Python in WSL, or {instead}.")


def get_context(start: str) -> Any:
    """Return the multiprocessing context for a start method, or for "spawn" if the fork server is unsafe to use."""
    if start == "forkserver":
        if _can_use_fork_server():
            forkserver.set_forkserver_preload(PRELOAD)
        else:
            start = "spawn"
    return mp.get_context(start)


def _can_use_fork_server() -> bool:
    """Return whether Python's only fork server has yet to start, or has imported nothing but `PRELOAD`.

    One that a ``DataLoader`` has started imports the script. If that calls ``torch.cuda.is_available()``, none of the
    server's children can use a GPU.
    """
    try:
        server: Any = forkserver._forkserver
        return server._forkserver_pid is None or server._preload_modules == PRELOAD
    except AttributeError:  # These attributes are private, so another version of Python may lack them.
        return False


def make_coordination_folder() -> AbstractContextManager[str]:
    """Create a temporary folder for the workers' lock file and store, in shared memory if the disk is full.

    Workers restart after every checkpoint, and must be able to do so after a full disk has prevented one.
    """
    is_full = shutil.disk_usage(tempfile.gettempdir()).free < MIN_FREE_DISK_BYTES
    return make_temporary_folder(SHARED_MEMORY if is_full and os.access(SHARED_MEMORY, os.W_OK) else None)


def check_sendable(parts: dict[str, Any]) -> bool:
    """Check that worker processes can unpickle every user-supplied part of a run.

    Workers import the running script if the parts use only its top-level functions and classes. If they also use
    a lambda or a local definition of the script, or code from a notebook, workers get a copy of all that code instead.
    Mixing the two would give them two sets of the script's global variables.

    Args:
        parts: The objects, keyed by their descriptions in error messages, such as "the model".

    Returns:
        Whether workers must import the running script. If not, pickle the parts under `hide_main_module`.

    Raises:
        ArgumentError: If a part cannot be pickled.
    """
    with START_LOCK:
        pickles = [_try_pickling(name, part) for name, part in parts.items()]
        if not any("__main__" in pickled.copied_from for pickled in pickles) and is_script_importable():
            return any(pickled.uses_main for pickled in pickles)

    with hide_main_module(True):
        for (name, part), pickled in zip(parts.items(), pickles):
            if pickled.uses_main:
                _try_pickling(name, part)
    return False


def check_importable(name: str, part: Any) -> bool:
    """Check that another process can import the functions and classes that an object refers to.

    Args:
        name: The object's description in error messages, such as "the function".
        part: The object.

    Returns:
        Whether the object refers to the running script, which the other process must then import.

    Raises:
        ArgumentError: If the object cannot be pickled, or is defined in a notebook or inside a function.
    """
    subject = name.capitalize()
    with START_LOCK:
        pickled = _try_pickling(name, part)
        is_importable = is_script_importable()
    if pickled.uses_main and not is_importable:
        raise ArgumentError(
            f"{subject} is defined in the notebook, so worker processes cannot import it. {IMPORT_HINT}"
        )
    if pickled.copied_from & {"__main__", getattr(part, "__module__", None)}:
        raise ArgumentError(
            f"{subject} is a lambda or a local definition, so worker processes cannot import it. {IMPORT_HINT}"
        )
    return pickled.uses_main


class _Pickled(NamedTuple):
    """Whether a pickle mentions ``__main__``, and the names of the modules from which it contains copied code."""

    uses_main: bool
    copied_from: set[str]


def _try_pickling(name: str, part: Any) -> _Pickled:
    """Pickle an object without its tensor data, or raise an `ArgumentError` that calls it ``name``."""
    file = io.BytesIO()
    pickler = PayloadPickler(file)
    try:
        pickler.dump(part)
    except Exception as error:
        raise ArgumentError(
            f"{name.capitalize()} cannot be sent to another process ({error}). {UNPICKLABLE_HINT}"
        ) from None
    return _Pickled(b"__main__" in file.getvalue(), pickler.copied_from)


@contextmanager
def explain_shared_memory_errors(instead: str) -> Iterator[None]:
    """Turn a failure to allocate shared memory into an `ArgumentError` that explains how to raise the limit.

    The failure is common in containers, because Docker limits shared memory (``/dev/shm``) to 64 MB by default.

    Args:
        instead: An alternative to suggest in the error message, such as "use engine='threads'".
    """
    try:
        yield
    except Exception as error:
        if not is_shared_memory_error(error):
            raise
        raise ArgumentError(
            f"Not enough shared memory ({error}). Raise the container's limit (in Docker: --shm-size=1g), or {instead}."
        ) from None


def is_shared_memory_error(error: Exception) -> bool:
    """Return whether an error says that a tensor or one of multiprocessing's semaphores got no shared memory."""
    if isinstance(error, OSError) and error.errno == errno.ENOSPC and os.path.isdir(SHARED_MEMORY):
        return shutil.disk_usage(SHARED_MEMORY).free < MIN_FREE_DISK_BYTES
    names_file = isinstance(error, RuntimeError) and "</torch_" in str(error)  # one of PyTorch's shared-memory files
    return names_file and os.strerror(errno.EMFILE) not in str(error)


@contextmanager
def hide_main_module(hidden: bool) -> Iterator[None]:
    """Keep new processes from importing the running script if ``hidden``, so that it needs no ``__main__`` guard."""
    with START_LOCK:
        main = sys.modules["__main__"]
        try:
            if hidden:
                sys.modules["__main__"] = types.ModuleType("__main__")
            yield
        finally:
            sys.modules["__main__"] = main


class StartArgument:
    """An argument for a new process, which receives ``value`` after taking on the environment and importing the script.

    Start the process under ``hide_main_module(True)``. Python would otherwise import the script first, which has two
    problems. The script could initialize CUDA with the fork server's old ``CUDA_VISIBLE_DEVICES``. And if it failed,
    the parent would block on writing an argument that exceeds the pipe's capacity (python/cpython#118981).

    Args:
        value: The argument. The script is imported unless it is hidden when this object is created.
        environment: The environment variables for the process.
        seed: PyTorch's seed until the script or the argument sets another. If None, each process draws its own.
    """

    def __init__(self, value: Any, environment: dict[str, str], seed: int | None = CHILD_SEED) -> None:
        self._seed = seed
        self._value = value
        self._environment = environment
        self._preparation = spawn.get_preparation_data("")
        del self._preparation["name"]

    def __reduce__(self) -> tuple[Any, ...]:
        pickled = bytes(ChildPickler.dumps(self._value))
        return _load_argument, (pickled, self._environment, self._preparation, self._seed)


def _load_argument(pickled: bytes, environment: dict[str, str], preparation: dict[str, Any], seed: int | None) -> Any:
    torch.default_generator.manual_seed(secrets.randbits(63) if seed is None else seed)
    inherit_environment(environment)
    spawn.prepare(preparation)
    inherit_environment(environment)  # The script may have set variables that the parent has changed since.
    return pickle.loads(pickled)


def suggest_startup_fixes(imports_main: bool) -> str:
    """Return hints on why a worker process may have died during startup, to append to an error message.

    Args:
        imports_main: Whether the worker had to import the running script.

    Returns:
        The applicable hints, each preceded by ". ", or an empty string.
    """
    hints = []
    allocator_config = " ".join(os.environ.get(name, "") for name in ("PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_ALLOC_CONF"))
    if torch.cuda.is_initialized() and "expandable_segments:true" in allocator_config.lower():
        hints.append(EXPANDABLE_SEGMENTS_HINT)
    if imports_main:
        hints.append(MAIN_GUARD_HINT)
    return "".join(f". {hint}" for hint in hints)


def suggest_nccl_fix(is_synchronous: bool, device: torch.device) -> str:
    """Return a sentence to append to the error for a hang, or an empty string if the run cannot be using NCCL."""
    if is_synchronous and is_gpu(device):
        return " If NCCL hangs, set the environment variable NCCL_P2P_DISABLE=1, and run `minilayup doctor --gpu`."
    return ""
