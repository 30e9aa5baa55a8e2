"""Gossip: a worker averages one layer with a peer's copy of that layer, while the peer keeps training.

Gossip carries weights, not gradients. A gradient first updates the sender's layer, and the average then moves half of
that update to the peer. The sender's thread does all the work, so the peer never waits and runs no code for it.

Two exchanges *cross* if two workers send each other the same layer at once. If the copies hold 0.0 and 1.0, both
exchanges see a difference of 1.0 and move each copy by 0.5, so the values swap. One rule prevents that: **a layer whose
own exchange is in flight halves the difference to incoming weights.** Two crossed exchanges then move each copy by two
quarters, to the mean. The rule also halves an exchange from a third worker, which still keeps the sum of the replicas.
"""

import random
from collections.abc import Sequence

from torch import Tensor

from .replica import Layer


def draw_peer(peers: Sequence[int], rng: random.Random, probability: float) -> int | None:
    """Return a random peer with the given probability, and otherwise None."""
    if not peers or rng.random() >= probability:
        return None
    return rng.choice(peers)


def exchange(mine: Layer, theirs: Layer) -> None:
    """Average the sender's layer with the peer's, and apply the rule for crossed exchanges."""
    mine.gossip_scale.fill_(0.5)  # Weights that arrive at the sender's layer from now on count half.
    average(mine.flat, theirs.flat, theirs.gossip_scale)  # This exchange counts half if the peer is sending too.
    mine.gossip_scale.fill_(1)


def average(mine: Tensor, theirs: Tensor, scale: Tensor | float = 1.0) -> None:
    """Move the sender's and the peer's weights to their midpoint, as in AD-PSGD (Lian et al. 2018, arXiv 1710.06952).

    The peer may update its weights at any moment, and assigning the midpoint would overwrite that update. Adding half
    the difference to one side and subtracting it from the other keeps the update, and the sum of the replicas. An
    update is lost only if two threads write the same element at the same instant, which is rare.

    The sender's thread runs both halves. ``scale`` is the peer's `Layer.gossip_scale`.
    """
    # Between two GPUs, each .to() launches a transfer and does not wait for it. On one device, it does nothing.
    sent = mine.to(theirs.device)
    difference = merge_weights(theirs, sent, scale)
    reply = difference.to(mine.device)
    merge_reply(mine, reply)


def merge_weights(theirs: Tensor, weights: Tensor, scale: Tensor | float = 1.0) -> Tensor:
    """Move the peer's weights halfway to the sender's ``weights``, and return the difference as the reply."""
    difference = weights - theirs
    difference *= scale
    if theirs.element_size() == 2:  # bfloat16 or float16.
        difference = _round_difference(theirs, difference)
    theirs.add_(difference, alpha=0.5)
    return difference


def merge_reply(mine: Tensor, difference: Tensor) -> None:
    """Move the sender's weights by the opposite of what `merge_weights` has added to the peer's."""
    mine.sub_(difference, alpha=0.5)


def _round_difference(theirs: Tensor, difference: Tensor) -> Tensor:
    """Return twice the change that the peer's 16-bit weights can represent, so that both sides move equally far.

    An update often changes only the last bit. Both sides would round half of it the same way, which can undo it.
    """
    rounded = theirs.add(difference, alpha=0.5)
    return 2 * (rounded - theirs)
