"""The first exchange between connected ranks, which compares their settings and equalizes their weights."""

from contextlib import closing, suppress
from typing import Any

from torch import nn

from ...errors import ArgumentError, DataError, WorkerLost
from ...host.packing import pack, unpack
from .mesh import Mesh
from .named_weights import find_differences, hash_by_name, name_weights
from .rendezvous import Ranks, connect_ranks

ANNOUNCE_SECONDS = 20.0  # Time for which a rank that cannot start waits to tell the other ranks why.
WEIGHT_ORDER = "order of weights"  # A setting of the modes that match layers by their position.
SHARED_FILE_HINT = "Keep the checkpoint on a file system that all nodes share."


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
