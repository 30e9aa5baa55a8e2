"""Ratios and verdicts, on made-up measurements."""

import math

import pytest
from scipy import stats

import minilayup as lu
from minilayup.course.resources import stored
from minilayup.experiments.paper.protocol import Condition, Contestant, Protocol, Study, TunedRuns
from minilayup.experiments.paper.ratios import Ratio, Sample
from minilayup.experiments.paper.rows import _UnbufferedGoSGD
from minilayup.experiments.paper.setting import ONE_WAY
from minilayup.experiments.tuning import Search
from tests.experiments.helpers import runs_with_scores

NOISE = (0.9, 1.0, 1.1, 0.95, 1.05)
ONES = Sample((1.0,) * len(NOISE))


def times(factor, misses=0):
    return Sample(tuple(factor * value for value in NOISE), misses)


def test_interval_is_a_t_interval_on_log_ratios():
    ratio = Ratio.of(times(2), ONES)
    expected = stats.ttest_1samp(times(2).logs, 0).confidence_interval()
    assert (ratio.low, ratio.high) == pytest.approx([math.exp(end) for end in expected])


@pytest.mark.parametrize(
    "factor, verdict",
    [
        (2.0, "faster; reaches the claimed size"),
        (1.33, "faster"),
        (1.0, "no clear difference"),
        (0.1, "slower"),
    ],
)
def test_up_to_claim_is_reached_or_not_reached(factor, verdict):
    assert Ratio.of(times(factor), ONES).judge(up_to=1.32) == verdict


def test_misses_count_only_against_the_method_that_missed():
    assert Ratio.of(times(2, misses=1), ONES).judge() == "faster"
    assert Ratio.of(times(0.5, misses=1), ONES).judge() == "not confirmed"
    assert Ratio.of(ONES, times(2, misses=1)).judge() == "slower"
    assert Ratio.of(ONES, times(0.5, misses=1)).judge() == "not confirmed"
    assert str(Ratio.of(times(2, misses=1), ONES)).startswith("≥ 1.99")


def test_ratio_with_a_method_that_always_diverged_is_undecided():
    ratio = Ratio.of(times(math.nan, misses=5), ONES)
    assert (str(ratio), ratio.judge()) == ("–", "no clear difference")


@pytest.mark.parametrize(
    "first, second, verdict",
    [
        (2.0, 2.0, "faster; reaches the claimed size"),
        (2.0, 1.3, "faster"),
        (1.3, 1.05, "not confirmed"),
        (0.95, 0.7, "not confirmed"),
        (1.21, 0.83, "no clear difference"),
    ],
)
def test_verdict_needs_both_sets_of_seeds(first, second, verdict):
    both = Sample(times(first).values + times(second).values)
    assert Ratio.of(both, Sample(2 * ONES.values), sets=2).judge(up_to=1.32) == verdict


def test_each_search_tries_the_optimum_of_the_other_conditions_within_its_budget(monkeypatch):
    def run_searches(searches, *_):
        for search in searches:
            while proposal := search.propose():
                rate, momentum, *_ = position = proposal[0]
                slope = 0 if search.options["is_flat"] else 1  # Local search cannot cross a flat landscape.
                search.costs[position] = (0, -99 if rate <= 3 and momentum == 0 else slope * (rate + 9 * momentum))

    monkeypatch.setattr("minilayup.experiments.paper.protocol.run_searches", run_searches)
    study = Study(Protocol(configurations=12, late_configurations=1), progress=False)
    sgd = Contestant("SGD", lu.SGD())
    conditions = [Condition(str(is_flat), None, {"is_flat": is_flat}) for is_flat in (False, True)]
    study.tune("", [(condition, sgd) for condition in conditions])
    assert [(len(each.costs), each.best_cost) for each in study._searches.values()] == [(12, (0, -99))] * 2


def test_final_seeds_choose_among_the_better_half(monkeypatch):
    tried = []

    def run_searches(searches, *_):
        for search in searches:
            while proposal := search.propose():
                (seed,) = search.seeds
                tried.append(proposal[0])
                search.costs[proposal[0]] = (0, len(tried) if seed == 100 else -len(tried))  # The order is reversed.

    monkeypatch.setattr("minilayup.experiments.paper.protocol.run_searches", run_searches)
    study = Study(Protocol(configurations=6, tuning_seeds=(100,), final_seeds=(101,)), progress=False)
    cell = (Condition("", None), Contestant("SGD", lu.SGD()))
    study.tune("", [cell])
    assert tried[6:] == tried[:3]
    assert study._searches[cell]._best_position == tried[2]


def test_configuration_names_a_fixed_probability():
    search = Search(None, lu.LayUp(probability=1.0), {}, 1, [0], fixed=["probability"])
    search.costs[search.propose()[0]] = (0, 0.0)
    assert str(search.best).endswith("probability 1")


def test_measured_seeds_never_include_tuning_seeds():
    assert Protocol(seeds=4, tuning_seeds=(1, 2), final_seeds=(4,)).measured_seeds == [0, 3, 5, 6]


def test_whole_model_control_equals_one_way_layup_if_the_model_has_one_layer():
    """Its row can then credit only the layers. GoSGD itself also differs in its queue."""
    options = {"samples": 64, "batch_size": 1, "lr": 0.05, "engine": "virtual", "progress": False}
    layup, control, gosgd = (
        lu.train(lu.tasks.quadratic(), method, **options).score
        for method in (ONE_WAY.method, _UnbufferedGoSGD(4, probability=1.0), lu.GoSGD(4, probability=1.0))
    )
    assert layup == control != gosgd


def test_stored_table_has_no_rival_that_is_ddp_with_another_optimizer():
    part = stored("claims")["simulated"]
    assert len(part["rows"]) == 22
    periodic = [each["configuration"] for each in part["measurements"] if each["method"] in ("DiLoCo", "SlowMo")]
    assert periodic
    assert not any("steps 1," in configuration for configuration in periodic)


def test_target_met_at_the_first_evaluation_gives_no_ratio():
    early, late = (TunedRuns(None, runs_with_scores(*[[0.1, first, 0.8, 0.9]] * 2), 0.5).times for first in (0.6, 0.2))
    assert (early.upper_bounds, late.upper_bounds) == (2, 0)
    for ratio in (Ratio.of(early, late), Ratio.of(late, early)):
        assert (str(ratio), ratio.judge()) == ("–", "no clear difference")
