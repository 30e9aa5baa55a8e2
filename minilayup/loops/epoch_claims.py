"""The division of an epoch's steps among the ranks, in which a faster rank gets more.

In each step of DDP, every rank trains on ``accumulation`` batches of its shard. Here a rank *claims* the next such
group of batches from a shared counter, whichever shard it belongs to.

Some steps are not shared. Each rank makes its own first step, so that a script can rely on having trained. It also
takes its own batches after the last step that is whole in all shards, because only its loop knows what to do there.
"""

import threading
from collections.abc import Iterator
from itertools import tee

lazy from .peer_group import PeerGroup

Claim = tuple[int, int]  # The index of a batch within a shard, and that shard's rank.


def claim_batches(group: PeerGroup, lengths: dict[int, int], steps: range) -> Iterator[Claim]:
    """Return this rank's claims. All ranks must call this function with the same arguments.

    Args:
        group: The connections to the other ranks.
        lengths: The number of batches in each rank's shard.
        steps: ``range(start, end, accumulation)``, which has the first index of each step.
    """
    mesh = group.mesh
    ranks = list(lengths)
    shared_steps = len(range(steps.start, min(steps.stop, *lengths.values()))) // steps.step
    numbers = group.counters.claim((shared_steps - 1) * len(ranks))

    def list_batches(first: int, rank: int) -> list[Claim]:
        return [(index, rank) for index in range(first, min(first + steps.step, lengths[rank]))]

    def claim() -> Iterator[Claim]:
        if shared_steps:
            yield from list_batches(steps[0], mesh.rank)
        for number in numbers:
            step, shard = divmod(len(ranks) + number, len(ranks))
            yield from list_batches(steps[step], ranks[shard])
        for first in steps[shared_steps:]:
            yield from list_batches(first, mesh.rank)
            for rank in ranks:
                if rank in mesh.lost and mesh.rank == mesh.leader:
                    yield from list_batches(first, rank)

    return claim()


def duplicate_claims(claims: Iterator[Claim]) -> list[Iterator[Claim]]:
    """Return two iterators over the same claims: one for the loop, and one for a loader that may run in a thread."""
    lock = threading.Lock()

    def iterate(branch: Iterator[Claim]) -> Iterator[Claim]:
        def take() -> Claim | None:
            with lock:
                return next(branch, None)

        return iter(take, None)

    return list(map(iterate, tee(claims)))
