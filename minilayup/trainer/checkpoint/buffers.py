"""Saving and restoring the buffers of a run: weights, optimizer state and counters."""

from collections.abc import Iterator
from typing import Any

from torch import Tensor

from ...runtime.run import Run
from ...weights.copying import address, has_same_values
from ...weights.replica import get_frozen_parameters
from .file import random_state


def save_local_state(run: Run, rng_states: dict[str, Any]) -> dict[str, Any]:
    """Return the entries of a checkpoint that differ between the ranks of a multi-node run."""
    return {
        "memory": save_buffers(run),
        "model_states": run.model_states.save(),
        "workers": [random_state(run.random(worker)) for worker in range(run.workers)],
        "streams": rng_states,
        "trace": run.trace.save(),
        **({"loading_seconds": list(run.loading_seconds)} if any(run.loading_seconds) else {}),
    }


def save_buffers(run: Run) -> list[Any]:
    """Copy all buffers of a run's `Memory` for a checkpoint, in allocation order.

    Frozen parameters that still equal those of the initial model are not copied. Their entries are None.
    """
    unchanged = {address(own) for own, initial in _pair_frozen_parameters(run) if has_same_values(own, initial)}
    return run.memory.save(unchanged)


def load_buffers(run: Run, saved: list[Any]) -> None:
    """Load the output of `save_buffers` into a newly constructed run.

    Raises:
        DataError: If the saved buffers do not match those of the run.
    """
    frozen_pointers = {address(own) for own, _ in _pair_frozen_parameters(run)}
    frozen_mask = [isinstance(buffer, Tensor) and address(buffer) in frozen_pointers for buffer in run.memory.buffers]

    # Checkpoints in format 1 have no entries for frozen parameters.
    required = frozen_mask[: min(run.memory.optional_from, default=None)]
    if len(saved) == required.count(False):
        entries = iter(saved)
        saved = [None if is_frozen else next(entries) for is_frozen in required]
    run.memory.load(saved)


def _pair_frozen_parameters(run: Run) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield each frozen parameter of the replicas that this process can access, with that of the initial model."""
    for replica in run.replicas:
        if replica.is_local:
            yield from zip(get_frozen_parameters(replica.module), get_frozen_parameters(run.model), strict=True)
