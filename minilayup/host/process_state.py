"""Process-wide state that a run depends on: global RNGs, environment variables and the Jupyter kernel."""

import multiprocessing
import os
import random
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

import numpy as np
import torch

# PyTorch's default generators are global to the process. Hold this lock to seed them or to rely on their state.
RNG_LOCK = threading.RLock()

LOOPBACK = "127.0.0.1"
# By default, Gloo listens on the address of the host name, and NCCL on any interface but loopback.
LOOPBACK_INTERFACES = dict.fromkeys(
    ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"), "lo" if sys.platform == "linux" else "lo0"
)

# CUDA reads these once, so changing them afterward does not change which GPUs a process sees.
GPU_VARIABLES = ("CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER")
_AT_CUDA_INIT: dict[str, str | None] = {}
torch.cuda._lazy_call(lambda: _AT_CUDA_INIT.update({name: os.getenv(name) for name in GPU_VARIABLES}))


def is_in_kernel() -> bool:
    """Return whether this process is a Jupyter kernel."""
    ipython = sys.modules.get("IPython")  # A kernel has imported it, and other programs need not have it installed.
    return ipython is not None and hasattr(ipython.get_ipython(), "kernel")


class SharedContext:
    """A change to the whole process, which lasts from the first entry until the last exit in any thread.

    If two threads made the change separately, the second would save the temporary state, and might restore it last.

    Args:
        change: Returns a context manager that makes the change and undoes it.
    """

    def __init__(self, change: Callable[[], AbstractContextManager[Any]]) -> None:
        self._change = change
        self._lock = threading.Lock()
        self._users = 0
        self._stack = ExitStack()

    def __enter__(self) -> None:
        with self._lock:
            if not self._users:
                self._stack.enter_context(self._change())
            self._users += 1

    def __exit__(self, *exception: object) -> None:
        with self._lock:
            self._users -= 1
            if not self._users:
                self._stack.close()


@contextmanager
def seeded(seed: int, devices: Iterable[torch.device] = ()) -> Iterator[None]:
    """Seed the global RNGs of PyTorch, Python and NumPy, and restore them on exit as `preserve_global_state` does.

    Args:
        seed: The seed for all three libraries.
        devices: Devices whose RNG states are restored in addition to the CPU's.
    """
    with preserve_global_state(devices):
        with RNG_LOCK:
            torch.manual_seed(seed)
            random.seed(seed)
            np.random.seed(seed % 2**32)
        yield


@contextmanager
def preserve_global_state(devices: Iterable[torch.device] = ()) -> Iterator[None]:
    """Restore the global RNG states of PyTorch, Python and NumPy, and the intra-op thread count, on exit.

    Args:
        devices: Devices whose RNG states are restored in addition to the CPU's.
    """
    with RNG_LOCK:
        python_state = random.getstate()
        numpy_state = np.random.get_state()
    try:
        with preserve_torch_state([device for device in dict.fromkeys(devices) if device.type != "cpu"]):
            yield
    finally:
        with RNG_LOCK:
            random.setstate(python_state)
            np.random.set_state(numpy_state)


def get_library_rng_states() -> list[Any]:
    """Return the global RNG states of Python and NumPy, which Datasets often use, as plain values for a checkpoint."""
    version, words, gauss = random.getstate()
    numpy_state: Any = np.random.get_state()
    name, keys, *rest = numpy_state
    return [[version, list(words), gauss], [name, keys.tolist(), *rest]]


def set_library_rng_states(states: list[Any] | None) -> None:
    """Restore the result of `get_library_rng_states`. None changes nothing."""
    if states is not None:
        (version, words, gauss), numpy_state = states
        random.setstate((version, tuple(words), gauss))
        np.random.set_state(tuple(numpy_state))


def get_worker_environment() -> dict[str, str]:
    """Return the environment variables with which a worker process sees the same GPUs as this process."""
    return {name: value for name, value in {**os.environ, **_AT_CUDA_INIT}.items() if value is not None}


def inherit_environment(variables: dict[str, str]) -> None:
    """Replace a child process's environment with its parent's ``variables``.

    A forkserver outlives a run. Without this call, its children would see the environment of the first run.

    The child communicates only within this host, so its process groups are restricted to loopback.
    """
    for name in set(os.environ) - set(variables):
        del os.environ[name]
    os.environ.update(variables | LOOPBACK_INTERFACES)


def reset_start_method() -> None:
    """Let a child process start DataLoader workers with the platform's default method, instead of with its own."""
    multiprocessing.set_start_method(None, force=True)


@contextmanager
def preserve_torch_state(gpus: Sequence[torch.device] = ()) -> Iterator[None]:
    """Restore PyTorch's intra-op thread count and the RNG states of the CPU and of ``gpus`` on exit."""
    num_threads = torch.get_num_threads()
    forked_rng = torch.random.fork_rng(gpus, device_type=gpus[0].type if gpus else None)
    with RNG_LOCK:
        forked_rng.__enter__()
    try:
        yield
    finally:
        with RNG_LOCK:
            forked_rng.__exit__(None, None, None)
        torch.set_num_threads(num_threads)
