"""Loading ranks from a checkpoint without a network: to read the averaged model, or to let lost ranks rejoin.

A lost rank rejoins with the survivors' averaged model and a new optimizer state, at the position in the data that it
last reported. It takes the push-sum weight that was lost, so neither the total weight nor the averaged model changes.
"""

import gc
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ...data.batches import to_device
from ...gossip import GRAIN, MASS_FLOOR, Cumulative, PushSum
from ...runtime.comm.inbox import Inbox
from ...runtime.run import Run
from ...runtime.scheduling.budget import RankBudget
from ...runtime.scheduling.clocks import RealClock
from ...weights.copying import copy_model
from ...weights.replica import Replica
from ...weights.snapshot import Snapshot, average_into, combine_buffers
from ..checkpoint.buffers import load_buffers, save_buffers
from ..config.plan import Plan
from ..engines.assembly import Assembly
from .evaluation import combine_snapshots
from .rank_state import Counts, assemble_rank, save_rank_state, update_peer_counts
from .startup import check_rank_state


class Survivor(NamedTuple):
    """CPU copies of what a rejoining rank needs from a rank in the checkpoint.

    Attributes:
        counts: The rank's progress.
        snapshot: The rank's replica.
        masses: Each layer's push-sum weight, including any that still waits in an `Inbox`.
        steps: With `Cumulative`, the steps of each worker that each layer contains, shape [worker, elements].
    """

    counts: Counts
    snapshot: Snapshot
    masses: list[float]
    steps: list[Tensor]


def assemble_saved_ranks(plan: Plan, state: dict[str, Any]) -> Assembly:
    """Build the leader's run with the other saved ranks' replicas. The caller loads the leader's state into it.

    This replaces ``state["trace"]``, which has only the leader's counts, by those of all ranks.

    Raises:
        DataError: If the checkpoint lacks a rank that was not lost.
    """
    for rank in set(range(plan.method.workers)).difference(state["lost"]):
        check_rank_state(plan.method, state, rank)
    leader, *others = sorted(map(int, state["ranks"]))
    assembly = _load(plan, leader)
    for rank in others:
        assembly.run.replicas[rank] = _load(plan, rank, state["ranks"][str(rank)]).run.replicas[rank]
    # A thread's count is zero on every rank but its own.
    state["trace"] = list(map(max, zip(*(rank_state["trace"] for rank_state in state["ranks"].values()))))
    return assembly


def rejoin_lost_ranks(plan: Plan, state: dict[str, Any], rank: int) -> dict[str, Any]:
    """Return a checkpoint from which ``rank`` can resume together with all other ranks, lost or not."""
    saved = {int(key): rank_state for key, rank_state in state["ranks"].items()}
    lost = [peer for peer in state["lost"] if peer not in saved]
    if not lost:
        return state

    # The last report of a lost rank may have reached only some survivors. Its unfinished batch is repeated.
    counts = []
    for reports in zip(*(rank_state["heard"] for rank_state in saved.values())):
        counts.append(Counts.from_batches(max(Counts(*report).updates for report in reports), plan.batch_size))

    if rank in saved:
        rank_state = _update_survivor(plan, rank, saved[rank], {peer: counts[peer] for peer in lost})
    else:
        rank_state = _restart(plan, rank, saved, counts)
    gc.collect()  # Runs contain reference cycles, and the device may not have room for two.
    return {**state, "ranks": {str(rank): rank_state}}


def _load(plan: Plan, rank: int, rank_state: dict[str, Any] | None = None) -> Assembly:
    """Build a rank's run without a network. Only that run can tell what each of the rank's saved buffers is."""
    gc.collect()
    assembly = assemble_rank(plan, rank, RealClock())
    assembly.programs()
    if rank_state is not None:
        load_buffers(assembly.run, rank_state["memory"])
    return assembly


def _update_survivor(plan: Plan, rank: int, rank_state: dict[str, Any], lost: dict[int, Counts]) -> dict[str, Any]:
    """Return the state of a surviving rank, adjusted to the state in which the ``lost`` ranks restart."""
    run = _load(plan, rank, rank_state).run
    known = [Counts(*counts) for counts in rank_state["heard"]]
    for peer, counts in lost.items():
        update_peer_counts(run, known, peer, counts)
    for applied in _get_applied_steps(run, rank):
        for peer in lost:
            applied[peer].zero_()  # Its running sum starts again.
    return {**rank_state, "memory": save_buffers(run), "heard": [list(counts) for counts in known]}


def _restart(plan: Plan, rank: int, saved: dict[int, dict[str, Any]], counts: list[Counts]) -> dict[str, Any]:
    """Return the state of a lost rank, given the states of the survivors and what they know of each rank's counts."""
    survivors = {peer: _read_survivor(_load(plan, peer, saved[peer]), peer) for peer in sorted(saved)}
    snapshot = combine_snapshots([survivor.snapshot for survivor in survivors.values()])

    # Build the run from the averaged model, because a method or an optimizer may keep a copy of the initial weights.
    averaged = Replica(
        copy_model(plan.model), layers=plan.layers, device=plan.devices[0], constant=plan.traits.constant
    )
    average_into(averaged.flats, snapshot)
    run = _load(replace(plan, model=averaged.module), rank).run
    combined = combine_buffers(snapshot.buffers, plan.model, torch.device("cpu"))
    for buffer, values in zip(run.replicas[rank].buffers(), combined, strict=True):
        if values is not None:
            buffer.data.copy_(values)
    _restore_exchange(run, rank, survivors)

    known = [Counts()] * run.workers
    for peer in range(run.workers):
        update_peer_counts(run, known, peer, survivors[peer].counts if peer in survivors else counts[peer])
    assert isinstance(run.budget, RankBudget)
    run.budget._local_batches[0] = counts[rank].batches_taken
    run._shard_positions[rank] = counts[rank].batches_taken
    lowest = min(saved)
    model_states = {rank: saved[lowest].get("model_states", {}).get(lowest, {})}
    return {**save_rank_state(run, known, rng_states={}), "model_states": model_states}


def _read_survivor(assembly: Assembly, rank: int) -> Survivor:
    run = assembly.run
    replica = run.replicas[rank]
    exchange = run.transport.exchange
    steps = [applied.cpu() for applied in _get_applied_steps(run, rank)]
    for applied, layer in zip(steps, replica.layers):
        assert layer.steps is not None
        applied[rank].copy_(layer.steps)
    masses = [exchange.weight(layer.index, rank) for layer in replica.layers]
    if isinstance(exchange, Inbox):
        masses = [mass + exchange.waiting(rank, index).mass for index, mass in enumerate(masses)]
    return Survivor(
        counts=Counts.from_batches(replica.batches, run.budget.batch_size),
        snapshot=Snapshot(**to_device(vars(assembly.evaluator.take_snapshot()), "cpu")),
        masses=masses,
        steps=steps,
    )


def _restore_exchange(run: Run, rank: int, survivors: dict[int, Survivor]) -> None:
    """Make a rejoining rank's exchange rule consistent with those of the survivors."""
    exchange = run.transport.exchange
    if isinstance(exchange, PushSum):
        for layer in range(len(run.replicas[rank].layers)):
            remaining = sum(survivor.masses[layer] for survivor in survivors.values())
            mass = max(MASS_FLOOR, (run.workers - remaining) / (run.workers - len(survivors)))
            exchange.ledger.relaxed[layer, rank, -1] = round((mass - 1) / GRAIN) * GRAIN

    # The averaged model already contains these steps, so the survivors' next messages must not add them again.
    for layer, applied in enumerate(_get_applied_steps(run, rank)):
        for peer in survivors:
            applied[peer].copy_(torch.stack([survivor.steps[layer][peer] for survivor in survivors.values()]).mean(0))


def _get_applied_steps(run: Run, rank: int) -> list[Tensor]:
    """Return the peers' steps that `Cumulative` has added to each layer, or nothing for other exchange rules."""
    exchange = run.transport.exchange
    if not isinstance(exchange, Cumulative):
        return []
    return [exchange._applied[rank, layer.index] for layer in run.replicas[rank].layers]
