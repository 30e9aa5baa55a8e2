"""Checks before multi-node training: the method is supported, and all ranks have the same settings and weights."""

from __future__ import annotations

from contextlib import closing, suppress
from inspect import signature
from typing import Any

from torch import nn

from ...errors import ArgumentError, DataError, WorkerLost
from ...methods import METHODS, Method
from ..checkpoint.config import serialize
from ..packing import pack, unpack
from ..plan import Plan
from .mesh import Mesh
from .rendezvous import Ranks, connect_ranks
from .serialization import find_differences, hash_by_name, name_weights

ANNOUNCE_SECONDS = 20.0  # Time for which a rank that cannot start waits to tell the other ranks why.
WEIGHT_ORDER = "order of weights"  # A setting of the modes that match layers by their position.
SHARED_FILE_HINT = "Keep the checkpoint on a file system that all nodes share."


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
        "number of training samples": str(len(plan.task.train)),
        WEIGHT_ORDER: repr([name for name, _ in (*plan.model.named_parameters(), *plan.model.named_buffers())]),
    }


def synchronize_ranks(mesh: Mesh, settings: dict[str, str], model: nn.Module, timeout: float) -> None:
    """Check that all ranks have the same settings, and give them the same initial weights.

    If the weights differ, for example because the model was created without a seed, every rank copies the leader's,
    as with ``DistributedDataParallel``.

    Args:
        mesh: This rank's connections.
        settings: This rank's value for each setting, keyed by the setting's name in error messages.
        model: The model, whose parameters and buffers are matched by name and overwritten in place.
        timeout: Seconds to wait for all ranks. The transfer of the weights has no time limit.

    Raises:
        ArgumentError: If a setting, or the name, shape or dtype of a weight, differs between ranks.
        DataError: If another rank has called `announce_error` instead.
    """
    weights = name_weights(model)
    kinds = {name: f"{weight.dtype} of shape {tuple(weight.shape)}" for name, weight in weights.items()}
    report = {"settings": settings, "model": kinds, "digests": hash_by_name(weights)}
    decision = mesh.agree(report, _compare_reports, timeout)
    if "error" in decision:
        raise DataError(decision["error"])
    if "mismatch" in decision:
        raise ArgumentError(decision["mismatch"])

    if different := [weights[name].detach() for name in decision["different"]]:
        for weight, leader_weight in zip(different, unpack(mesh.decide(b"", lambda _: pack(different), limit=None))):
            weight.copy_(leader_weight)
        mesh.barrier(timeout=None)  # Later timeouts must not start while a rank is still receiving.


def announce_error(error: Exception) -> None:
    """Join the other ranks only to make their `synchronize_ranks` fail with this rank's checkpoint error."""
    with suppress(ArgumentError, WorkerLost, OSError):  # The caller raises `error`, whether or not any rank is waiting.
        _, mesh = connect_ranks(Ranks.from_environment(), ANNOUNCE_SECONDS, silence=ANNOUNCE_SECONDS)
        with closing(mesh):
            mesh.agree({"error": str(error)}, _compare_reports, ANNOUNCE_SECONDS)


def _compare_reports(reports: dict[int, Any]) -> dict[str, Any]:
    for rank, report in reports.items():
        if "error" in report:
            return {"error": f"Rank {rank} cannot start: {report['error']} {SHARED_FILE_HINT}"}

    leader = min(reports)
    ours = reports[leader]["model"]
    for rank, report in reports.items():  # First, because another model also has another optimizer.
        theirs = report["model"]
        if name := next((name for name in ours | theirs if ours.get(name) != theirs.get(name)), None):
            return {
                "mismatch": f"Rank {rank} has a different model than rank {leader}: its '{name}' is "
                f"{theirs.get(name, 'missing')} instead of {ours.get(name, 'missing')}. Create the same model on all "
                "ranks."
            }
    for name, expected in reports[leader]["settings"].items():
        for rank, report in reports.items():
            if (value := report["settings"].get(name)) != expected:
                fix = "Start all ranks with the same command."
                if name == WEIGHT_ORDER:
                    fix = "Create the modules in the same order on all ranks, for example by sorting their names."
                if name == "checkpoint":
                    fix = f"Rank {rank}: {value}. Rank {leader}: {expected}. {SHARED_FILE_HINT}"
                return {"mismatch": f"Rank {rank} was started with a different {name} than rank {leader}. {fix}"}
    return {"different": find_differences({rank: report["digests"] for rank, report in reports.items()})}
