"""Checks before multi-node training: the method is supported, and all ranks have the same settings and weights."""

from __future__ import annotations

from inspect import signature
from typing import Any

from torch import Tensor

from ...errors import ArgumentError
from ...methods import METHODS, Method
from ...plan import Plan
from ..checkpoint.config import serialize
from .mesh import Mesh
from .serialization import find_differences, hash_tensors, pack, unpack


def check_method(method: Method, world_size: int) -> None:
    """Raise `ArgumentError` unless the method has one worker per rank and needs no shared counters."""
    if method.workers != world_size:
        raise ArgumentError(
            f"{method} has {method.workers} workers, but the launcher started {world_size} processes. "
            "Start one process per worker."
        )
    if method.common_memory:
        raise _make_shared_memory_error(method, "its workers read each other's step counts")


def check_replica_count(method: Method, replicas: int) -> None:
    """Raise `ArgumentError` unless the method has created one replica per worker."""
    if replicas != method.workers:
        raise _make_shared_memory_error(method, f"its {method.workers} workers share {replicas} replica")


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


def describe_shared_settings(plan: Plan) -> dict[str, str]:
    """Return the settings that must be equal on all ranks, keyed by their names in error messages."""
    scalars = (plan.samples, plan.seconds, plan.target, plan.batch_size, plan.seed, plan.every, plan.layers)
    return {
        "method": repr(serialize(plan.method)),
        "optimizer or scheduler": repr(serialize(plan.rule)),
        "max_grad_norm=": repr(plan.max_grad_norm),
        "max_layer_grad_norm=": repr(plan.max_layer_grad_norm),
        "autocast=": repr(plan.autocast == "float16"),  # Scaled and unscaled gradients cannot be averaged.
        "budget, batch size or seed": repr(scalars),
        "task": repr(plan.task.recipe or plan.task.name),
        "number of training samples": str(len(plan.task.train)),
    }


def synchronize_ranks(mesh: Mesh, settings: dict[str, str], weights: list[Tensor], timeout: float) -> None:
    """Check that all ranks have the same settings, and give them the same initial weights.

    If the weights differ, for example because the model was created without a seed, every rank copies the leader's,
    as with ``DistributedDataParallel``.

    Args:
        mesh: This rank's connections.
        settings: This rank's value for each setting, keyed by the setting's name in error messages.
        weights: The model's parameters and buffers, which are overwritten in place.
        timeout: Seconds to wait for all ranks.

    Raises:
        ArgumentError: If a setting, or the shape or dtype of a weight, differs between ranks.
    """
    settings = {**settings, "model": repr([(tuple(weight.shape), weight.dtype) for weight in weights])}

    def compare(payloads: dict[int, bytes]) -> bytes:
        reports = {rank: unpack(payload) for rank, payload in sorted(payloads.items())}
        for name, value in settings.items():
            for rank, report in reports.items():
                if report["settings"][name] != value:
                    return pack({"error": f"Rank {rank} was started with a different {name} than rank {mesh.rank}."})
        different = find_differences([report["digests"] for report in reports.values()])
        return pack({"weights": {index: weights[index] for index in different}})

    decision = unpack(mesh.decide(pack({"settings": settings, "digests": hash_tensors(weights)}), compare, timeout))
    if "error" in decision:
        raise ArgumentError(f"{decision['error']} Start all ranks with the same command.")
    for index, leader_weight in decision["weights"].items():
        weights[index].copy_(leader_weight)
