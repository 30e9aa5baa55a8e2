"""What it takes to start another process and send it something: a system that can, importable code, shared memory."""

from __future__ import annotations

import os
import sys
import types
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from typing import Any

import torch
import torch.multiprocessing as mp

from ...errors import ArgumentError
from ...plan import Plan
from .shared_payload import pickled

UNGUARDED = (
    ". It imports this script, to find the classes and functions that are defined in it. If the script begins to train "
    'when it is imported, put that part below: if __name__ == "__main__":'
)
EXPANDABLE = (
    ". PYTORCH_CUDA_ALLOC_CONF asks for expandable_segments, and many containers do not let another process open GPU "
    "memory of that kind: start without this setting"
)


def check_system(instead: str) -> None:
    """Refuse several processes on Windows, which has neither the locks nor the sockets that they need."""
    if find_spec("fcntl") is None:
        raise ArgumentError(f"several processes need Linux or macOS: here {instead}, or run Python in WSL")


def context_of(start: str) -> Any:
    """What makes processes, by its name in multiprocessing; a forkserver imports torch once, for all that it copies."""
    context = mp.get_context(start)
    if start == "forkserver":
        context.set_forkserver_preload(["minilayup.runtime.engines.worker"])
    return context


def check_sendable(plan: Plan) -> bool:
    """Refuse what another process cannot make: objects whose class or function it cannot import.

    Returns: whether something is from the running script, which workers then must import.
    """
    parts = {"the model": plan.model, "the loss": plan.task.loss, "the method": plan.method, "the rule": plan.rule,
             "the schedule": plan.schedule}  # fmt: skip
    if plan.task.train.is_dataset:
        parts["the data"] = plan.task.train
    return any([check_importable(name, part) for name, part in parts.items()])


def check_importable(name: str, part: Any) -> bool:
    """Refuse one thing that another process cannot make.  Returns: whether it is from the running script."""
    away = "put it into a file of its own and import it from there (in a notebook: %%writefile my_task.py)"
    try:
        text = pickled(part)
    except Exception as error:
        raise ArgumentError(f"{name} cannot be sent to another process ({error}): {away}") from None
    if b"__main__" not in text:
        return False
    if not hasattr(sys.modules["__main__"], "__file__"):
        raise ArgumentError(f"{name} is defined in the notebook, from where no worker can import it: {away}")
    return True


@contextmanager
def sharing_memory(instead: str) -> Iterator[None]:
    """Say what to do where tensors do not fit into shared memory; docker gives 64 MB of it, unless told otherwise."""
    try:
        yield
    except RuntimeError as error:
        if "/torch_" not in str(error):  # so begins the name of each piece of it that torch asks for
            raise
        raise ArgumentError(
            "there is too little shared memory. In a container give it more (docker: --shm-size=1g), or "
            f"{instead} ({error})"
        ) from None


@contextmanager
def main_hidden(hidden: bool) -> Iterator[None]:
    """Workers import the running script anew, unless there is none: a script need not guard itself then."""
    main = sys.modules["__main__"]
    try:
        if hidden:
            sys.modules["__main__"] = types.ModuleType("__main__")
        yield
    finally:
        sys.modules["__main__"] = main


def suspects(own_main: bool) -> str:
    """What may have ended a process before it has begun, to be added to what is said of it."""
    told = [os.environ.get(name, "") for name in ("PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_ALLOC_CONF")]
    expandable = torch.cuda.is_initialized() and "expandable_segments:true" in " ".join(told).lower()
    return EXPANDABLE * expandable + UNGUARDED * own_main
