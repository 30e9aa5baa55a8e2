"""The division of an epoch's steps among the ranks, in which a faster rank gets more.

In each step of DDP, every rank trains on ``accumulation`` batches of its shard. Here a rank *claims* the next such
group of batches from a shared counter, whichever shard it belongs to.

A loader that prefetches claims batches long before they are trained on, so claims do not show which rank is faster.
A rank therefore gets more steps than DDP gives it only as far as the steps that the ranks have finished justify that.
A loop without optimizer steps gets DDP's shares.

Some steps are not shared. Each rank makes its own first step, so that a script can rely on having trained. It also
takes its own batches after the last step that is whole in all shards, because only its loop knows what to do there.
"""

import math
import threading
from collections.abc import Callable, Iterator
from itertools import tee

lazy from .peer_group import PeerGroup

Claim = tuple[int, int]  # The index of a batch within a shard, and that shard's rank.


def claim_batches(
    group: PeerGroup, lengths: dict[int, int], steps: range, count_finished: Callable[[int], int]
) -> Iterator[Claim]:
    """Return this rank's claims. All ranks must call this function with the same lengths and steps.

    Args:
        group: The connections to the other ranks.
        lengths: The number of batches in each rank's shard.
        steps: ``range(start, end, accumulation)``, which has the first index of each step.
        count_finished: Returns the optimizer steps that a rank is known to have made since this call.
    """
    mesh = group.mesh
    ranks = list(lengths)
    shared_steps = len(range(steps.start, min(steps.stop, *lengths.values()))) // steps.step
    total = shared_steps * len(ranks)

    def get_limit() -> int:
        """Return how many steps this rank may claim after its first: DDP's share, or more if its pace predicts more."""
        if any(rank in mesh.lost for rank in ranks):  # The remaining ranks must also make that rank's steps.
            return total
        # Each other rank may be about to finish a step, and such a lead is no evidence that this rank is faster.
        all_finished = sum(map(count_finished, ranks)) + len(ranks) - 1
        predicted = math.ceil(total * count_finished(mesh.rank) / max(1, all_finished))
        return max(shared_steps, predicted) - 1

    numbers = group.counters.claim(total - len(ranks), get_limit)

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
