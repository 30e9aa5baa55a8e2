"""Release of the memory of finished runs, so that a comparison holds only one model per run."""

import gc
import os
import tempfile
from dataclasses import replace
from functools import partial
from typing import Any, NoReturn

import torch

from ..errors import Diverged, warn
from ..trainer.checkpoint.frozen import LazyState
from ..trainer.results.result import Result
from ..weights.memory import count_bytes

LARGE_MODEL_BYTES = 2**21  # For smaller models, a garbage collection can take longer than the run.


def offload(result: Result) -> None:
    """Move a result's model to the CPU, and its replicas and optimizer state to disk. `Result.save` still works."""
    get_state = result.state
    try:
        if isinstance(get_state, LazyState):
            get_state = replace(get_state, collect=partial(dict, _move_to_disk(get_state.collect())))
    except Diverged as error:  # Only a checkpoint is impossible. The model and its scores are valid.
        get_state = partial(_raise_diverged, str(error))
    release_state(result)
    result.state = get_state
    result.model.cpu()


def _move_to_disk(state: dict[str, Any]) -> dict[str, Any]:
    """Return a state that is memory-mapped from a deleted file.

    It takes no memory until it is read, and the operating system reclaims the disk space when it is freed or the
    process ends.
    """
    if os.name == "posix":  # Windows cannot delete a mapped file.
        try:
            with tempfile.TemporaryFile() as file:  # A named file would remain if the process were killed meanwhile.
                torch.save(state, file)
                file.seek(0)
                state = torch.load(f"/dev/fd/{file.fileno()}", mmap=True, weights_only=False)
        except OSError, RuntimeError:
            warn(
                "The training state of finished runs stays in memory, because it cannot be written to "
                f"{tempfile.gettempdir()}. Free some space there, or set TMPDIR to another folder."
            )
    return state


def _raise_diverged(message: str) -> NoReturn:
    raise Diverged(message)


def release_state(result: Result) -> None:
    """Free a result's replicas and optimizer state."""
    if result.state is None:
        return
    result.state = None
    if count_bytes(result.model.parameters()) >= LARGE_MODEL_BYTES:
        gc.collect()  # A run has reference cycles, and Python's collector does not know how large tensors are.
