"""The library's exchange rules conserve and mix as the checks of lesson 08 assume."""

from statistics import fmean, pvariance

import pytest

from minilayup import course, theory
from minilayup.course.figures.gossip_steps import contraction
from tests.course.figures.scalar_gossip import Gossip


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


@pytest.mark.parametrize("start", [[6, 0, 3], [900, -200, 500]])
def test_lost_message_exercise_agrees_with_push_sum(start):
    gossip = Gossip("push-sum", "complete", 3, lost=2, start=start)
    gossip.step((0, 1))
    gossip.step((1, 2))
    values, masses, mean = gossip.state()

    exercise = course.open("08").exercises["08.1"].with_numbers(dict(zip(("x0", "x1", "x2"), start)))
    assert exercise.grade(mean).passed
    assert "divided by 3" in exercise.grade(sum(mass * x for mass, x in zip(masses, values)) / 3).hint
    assert "unweighted mean" in exercise.grade(fmean(values)).hint
