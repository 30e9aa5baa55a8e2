"""Checks before multi-node training: the supported methods, and the settings that all ranks must share."""

from inspect import signature
from typing import Any

from ...errors import ArgumentError, DataError
from ...methods import METHODS, Method
from ...methods.serialization import serialize
from ...runtime.network.handshake import WEIGHT_ORDER
from ..config.plan import Plan


def check_method(method: Method, world_size: int) -> None:
    """Raise `ArgumentError` unless the method has one worker per rank and needs no shared counters."""
    if method.workers != world_size:
        raise ArgumentError(
            f"{method} has {method.workers} workers, but the launcher started {world_size} processes. "
            "Start one process per worker."
        )
    if method.common_memory:
        raise _make_shared_memory_error(method, "its workers may read each other's state")


def check_replica_count(method: Method, replicas: int) -> None:
    """Raise `ArgumentError` unless the method has created one replica per worker."""
    if replicas != method.workers:
        raise _make_shared_memory_error(method, f"its {method.workers} workers share {replicas} replica")


def check_rank_state(method: Method, state: dict[str, Any], rank: int) -> None:
    """Raise `DataError` unless a checkpoint has a rank's state, or the rank can rejoin without it."""
    if str(rank) in state["ranks"] or (rank in state["lost"] and not method.synchronous):
        return
    if rank in state["lost"]:
        raise DataError(
            f"Rank {rank} was lost while the checkpoint was saved, and {method.name} is synchronous and needs the "
            "state of every rank. Resume from another checkpoint."
        )
    raise DataError(
        f"The checkpoint has no state for rank {rank}, because Result.save was called on a rank other than the leader. "
        "Use the file that the leader saved."
    )


def list_multinode_methods() -> list[str]:
    """Return the names of the built-in methods that can train on more than one rank."""
    classes: list[Any] = [cls for cls in METHODS if "workers" in signature(cls).parameters]
    methods = [cls(workers=2) for cls in classes]
    return [method.name for method in methods if method.replicas == method.workers and not method.common_memory]


def _make_shared_memory_error(method: Method, reason: str) -> ArgumentError:
    return ArgumentError(
        f"{method} needs shared memory, which torchrun ranks do not have: {reason}. "
        f"Use engine='threads' or 'processes', or one of these methods: {', '.join(list_multinode_methods())}."
    )


def describe_shared_settings(plan: Plan, save_every: int | None, state: dict[str, Any] | None) -> dict[str, str]:
    """Return the settings that must be equal on all ranks, keyed by their names in error messages."""
    scalars = (plan.samples, plan.seconds, plan.target, plan.batch_size, plan.seed, plan.every, plan.layers)
    checkpoint = "none" if state is None else f"saved after {state['samples']:,} samples and {state['seconds']} s"
    return {
        "checkpoint": checkpoint,
        "save_every=": repr(save_every),
        "method": repr(serialize(plan.method)),
        "optimizer or scheduler": repr(serialize(plan.rule)),
        "max_grad_norm=": repr(plan.max_grad_norm),
        "max_layer_grad_norm=": repr(plan.max_layer_grad_norm),
        "autocast=": repr(plan.autocast == "float16"),  # Scaled and unscaled gradients cannot be averaged.
        "budget, batch size or seed": repr(scalars),
        "task": repr(plan.task.recipe or plan.task.name),
        "hash of the task's data": repr(plan.task.data_hash),
        "number of training samples": str(len(plan.task.train)),
        WEIGHT_ORDER: repr([name for name, _ in (*plan.model.named_parameters(), *plan.model.named_buffers())]),
    }
