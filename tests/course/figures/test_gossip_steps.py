"""The gossip simulation behind the checks of lesson 08 conserves and mixes as theory predicts."""

from statistics import fmean, pvariance

import pytest

from minilayup import theory
from minilayup.course.figures.gossip_steps import Gossip, contraction


def simulate(steps, *arguments, **options):
    """Return the state after each step of a simulation with eight workers."""
    gossip = Gossip(*arguments, workers=8, **options)
    return [gossip.step() or gossip.state() for _ in range(steps)]


@pytest.mark.parametrize(
    "rule, graph, lost, is_conserved",
    [
        ("pair average", "star", 0, True),
        ("push-sum", "star", 0, True),
        ("pair average", "ring", 16, True),
        ("push-sum", "complete", 16, False),
        ("one-sided push", "star", 0, False),
    ],
)
def test_mean_is_conserved_only_by_a_sound_rule(rule, graph, lost, is_conserved):
    means = [state.mean for state in simulate(100, rule, graph, seed=1, lost=lost)]
    assert (means == pytest.approx([1 / 8] * 100, abs=1e-11)) is is_conserved


@pytest.mark.slow
@pytest.mark.parametrize("graph, low", [("complete", 0.8), ("ring", 0.0)])
def test_variance_shrinks_at_least_by_the_contraction(graph, low):
    ends = [simulate(15, "pair average", graph, seed=seed)[-1] for seed in range(200)]
    remaining = fmean(pvariance(state.values) for state in ends) / (7 / 64)  # The initial variance is 7/64.
    assert low < remaining / contraction(graph, 8) ** 15 < 1.2
    assert contraction("complete", 8) == pytest.approx(theory.pair_contraction(8))
