"""Gossip: a worker averages one layer with a peer's copy of that layer, while the peer keeps training.

Gossip carries weights, not gradients. A gradient first updates the sender's layer, and the average then moves half of
that update to the peer. The sender's thread does all the work, so the peer never waits and runs no code for it.

Two exchanges *cross* if two workers send each other the same layer at once. Each exchange would move both copies half
of the way, so 0 and 1 would become 1 and 0: a swap. One rule prevents that: **a layer whose own exchange is in flight
halves the difference to incoming weights.** Two crossed exchanges then move each copy by two quarters, to the mean.
"""

import random
from collections.abc import Sequence

from torch import Tensor


def draw_peer(peers: Sequence[int], rng: random.Random, probability: float) -> int | None:
    """Return a random peer with the given probability, and otherwise None."""
    if not peers or rng.random() >= probability:
        return None
    return rng.choice(peers)


def average(mine: Tensor, theirs: Tensor, scale: Tensor | float = 1.0) -> None:
    """Move the sender's and the peer's weights to their midpoint, as in AD-PSGD (Lian et al. 2018, arXiv 1710.06952).

    The peer may update its weights at any moment, and assigning the midpoint would overwrite that update. Adding half
    the difference to one side and subtracting it from the other keeps the update, and the sum of the replicas. Only two
    writes to the same element at the same instant can lose one, which is rare.

    ``scale`` is the peer's `Layer.gossip_scale`, which halves a crossed exchange.
    """
    # Between two GPUs, each .to() launches a transfer without blocking the thread. On one device, it does nothing.
    difference = merge_weights(theirs, mine.to(theirs.device), scale)
    merge_reply(mine, difference.to(mine.device))


def merge_weights(theirs: Tensor, weights: Tensor, scale: Tensor | float = 1.0) -> Tensor:
    """Move the peer's weights halfway to the sender's ``weights``, and return the difference as the reply."""
    difference = weights - theirs
    difference *= scale
    if theirs.element_size() == 2:
        # In bfloat16 and float16, an update often changes only the last bit. Both sides would round half of it the same
        # way, which can undo it. So the sender gives up only as much as the peer's weights can take after rounding.
        rounded = theirs.add(difference, alpha=0.5)
        difference = 2 * (rounded - theirs)
    theirs.add_(difference, alpha=0.5)
    return difference


def merge_reply(mine: Tensor, difference: Tensor) -> None:
    """Move the sender's weights by the opposite of what `merge_weights` has added to the peer's."""
    mine.sub_(difference, alpha=0.5)
