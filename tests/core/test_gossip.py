"""An exchange moves two copies of a layer to their mean, even if an update or another exchange overlaps it.

``tests/runtime/comm/test_mixing.py`` checks how fast many replicas agree.
"""

import random

import pytest
import torch

from minilayup.core import gossip


@pytest.mark.parametrize("probability", [0, 0.3, 1])
def test_peers_are_drawn_evenly_with_the_given_probability(probability):
    rng = random.Random(0)
    draws = [gossip.draw_peer([1, 2], rng, probability) for _ in range(10_000)]
    for peer in (1, 2):
        assert draws.count(peer) / len(draws) == pytest.approx(probability / 2, rel=0.1)


def test_single_worker_has_no_peer():
    assert gossip.draw_peer([], random.Random(0), probability=1) is None


def test_average_moves_both_copies_to_the_midpoint():
    mine, theirs = torch.tensor([8.0, 2.0])
    gossip.average(mine, theirs)
    assert (mine, theirs) == (5, 5)


def test_average_keeps_an_update_between_its_two_halves():
    mine, theirs = torch.tensor([8.0]), torch.tensor([2.0])
    difference = gossip.merge_weights(theirs, mine.clone())
    mine += 1
    gossip.merge_reply(mine, difference)
    assert (mine, theirs) == (6, 5)


@pytest.mark.parametrize(("scale", "expected"), [(1, (1, 0)), (0.5, (0.5, 0.5))])
def test_crossed_exchanges_swap_the_weights_unless_they_are_halved(scale, expected):
    a, b = torch.tensor([0.0, 1.0])
    sent_by_a = a.clone()
    sent_by_b = b.clone()
    reply_to_a = gossip.merge_weights(b, sent_by_a, scale)
    reply_to_b = gossip.merge_weights(a, sent_by_b, scale)
    gossip.merge_reply(a, reply_to_a)
    gossip.merge_reply(b, reply_to_b)
    assert (a, b) == expected


@pytest.mark.parametrize("scale", [1, 0.5])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
def test_average_conserves_the_sum_of_weights_that_differ_in_their_last_bits(dtype, scale):
    unit = torch.finfo(dtype).eps
    before = 1 + unit * torch.cartesian_prod(torch.arange(12), torch.arange(12)).T
    mine, theirs = before.to(dtype)
    gossip.average(mine, theirs, scale)
    assert torch.equal(mine.float() + theirs.float(), before.sum(0))
    assert (theirs - before[1].lerp(before[0], scale / 2)).abs().max() <= unit / 2
