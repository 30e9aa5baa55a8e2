"""Topologies and peer selection."""

import random
from collections import Counter

import pytest

from minilayup import LayUp
from minilayup.topology import find_peers, peers_of


def test_peers_are_drawn_uniformly_or_in_proportion_to_rates():
    rng = random.Random(0)
    choose_peer = LayUp(probability=1.0).choose_or_skip
    drawn = Counter(choose_peer([1, 2, 5], rng, [1.0, 2.0, 7.0]) for _ in range(20_000))
    assert [drawn[peer] / 20_000 for peer in (1, 2, 5)] == pytest.approx([0.1, 0.2, 0.7], abs=0.015)
    drawn = Counter(choose_peer([1, 2, 5], rng) for _ in range(20_000))
    assert [drawn[peer] / 20_000 for peer in (1, 2, 5)] == pytest.approx([1 / 3] * 3, abs=0.015)


@pytest.mark.parametrize(
    ("name", "expected"), [("complete", [0, 2, 3, 4]), ("ring", [0, 2]), ("exponential", [0, 2, 3]), ("star", [0])]
)
def test_named_topologies_have_the_documented_peers(name, expected):
    assert peers_of(name, workers=5)[1] == expected
    assert peers_of(name, workers=2) == [[1], [0]]
    assert peers_of(name, workers=1) == [[]]


@pytest.mark.parametrize("workers", [1, 5, 130])
def test_compact_peers_equal_the_lists(workers):
    for compact, listed in zip(find_peers("complete", workers), peers_of("complete", workers), strict=True):
        assert (list(compact), compact[-2:], bool(compact)) == (listed, listed[-2:], bool(listed))
