"""One rank's copy of a run: its construction, its record of the other ranks' progress, and its checkpoint entry."""

from functools import partial
from typing import Any, NamedTuple

import torch

from ...runtime.comm.collectives import MultiNodeCollectives, PollingCollectives
from ...runtime.network.mesh import Mesh
from ...runtime.network.transport import MeshTransport
from ...runtime.run import Run
from ...runtime.scheduling.budget import Budget, RankBudget
from ...runtime.scheduling.threads import Clock
from ..checkpoint.buffers import save_local_state
from ..config.plan import Plan
from ..engines.assembly import Assembly
from ..results.evaluate import Evaluator
from .gather import DistributedEvaluator


class Counts(NamedTuple):
    """One rank's contribution to the batch, sample and update counts of a run."""

    batches_taken: int = 0
    samples: int = 0
    updates: int = 0

    @classmethod
    def from_batches(cls, batches: int, batch_size: int) -> Counts:
        """Return the counts of an asynchronous rank that has completed ``batches`` and has none in progress."""
        return cls(batches_taken=batches, samples=batches * batch_size, updates=batches)


def assemble_rank(plan: Plan, rank: int, clock: Clock, mesh: Mesh | None = None, until: int | None = None) -> Assembly:
    """Build the run as one rank sees it. The replicas of the other ranks are placeholders without storage.

    Args:
        plan: The training configuration, restricted to this process's device.
        rank: The rank whose replica is local.
        clock: The run's clock.
        mesh: The rank's connections. Without them, the run can be loaded and saved but not trained.
        until: Total sample count at which to pause for a checkpoint, or None to use up the budget.
    """
    method = plan.method
    devices = [torch.device("meta")] * method.workers
    devices[rank] = plan.devices[0]
    return Assembly(
        plan,
        clock,
        until=until,
        devices=devices,
        budget=Budget if method.synchronous else partial(RankBudget, rank=rank, ranks=method.workers),
        meeting=partial(MultiNodeCollectives, rank, evaluate_every=plan.every)
        if method.synchronous
        else PollingCollectives,
        transport=None if mesh is None else partial(MeshTransport, mesh),
        evaluator=Evaluator if mesh is None else partial(DistributedEvaluator, mesh=mesh),
    )


def update_peer_counts(run: Run, known: list[Counts], peer: int, counts: Counts) -> None:
    """Replace a peer's entry in ``known``, and add the difference to the run's totals."""
    previous = known[peer]
    known[peer] = counts
    if isinstance(run.budget, RankBudget):
        run.budget.add_remote_batches(counts.batches_taken - previous.batches_taken)
    else:
        run.budget.advance_to(counts.batches_taken)

    if run.identical:  # Each rank counts the samples of a whole round itself.
        run.replicas[peer].set_batch_count(counts.updates)
    else:
        samples = counts.samples - previous.samples
        run.add_remote_progress(peer, samples, counts.updates - previous.updates, batches=counts.updates)


def save_rank_state(run: Run, known: list[Counts], rng_states: dict[str, Any]) -> dict[str, Any]:
    """Return a rank's entry in a checkpoint, given the counts that it has received from each peer."""
    return {**save_local_state(run, rng_states), "heard": [list(counts) for counts in known]}
