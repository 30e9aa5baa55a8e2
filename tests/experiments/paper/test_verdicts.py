"""Ratios and verdicts, on made-up measurements."""

import math
from types import SimpleNamespace

import pytest
from scipy import stats

from minilayup.experiments.paper import rows
from minilayup.experiments.paper.protocol import Condition, Contestant, Protocol
from minilayup.experiments.paper.ratios import Ratio, Sample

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
        (2.0, "reaches the claimed size"),
        (1.33, "faster; claimed size not reached here"),
        (1.0, "undecided; claimed size not reached here"),
        (0.1, "slower; claimed size not reached here"),
    ],
)
def test_up_to_claim_is_reached_or_not_reached(factor, verdict):
    assert Ratio.of(times(factor), ONES).judge(up_to=1.32) == verdict


def test_misses_count_only_against_the_method_that_missed():
    assert Ratio.of(times(2, misses=1), ONES).judge() == "faster"
    assert Ratio.of(times(0.5, misses=1), ONES).judge() == "undecided"
    assert Ratio.of(ONES, times(2, misses=1)).judge() == "slower"
    assert Ratio.of(ONES, times(0.5, misses=1)).judge() == "undecided"
    assert str(Ratio.of(times(2, misses=1), ONES)).startswith("≥ 1.99")


def test_ratio_with_a_method_that_always_diverged_is_undecided():
    ratio = Ratio.of(times(math.nan, misses=5), ONES)
    assert (str(ratio), ratio.judge()) == ("–", "undecided")


class MadeUpStudy:
    def __init__(self, **samples):
        configuration = SimpleNamespace(edges=("lr",), values={})
        self.measurements = {
            ("here", name.replace("_", " ")): SimpleNamespace(times=sample, megabytes=1.0, configuration=configuration)
            for name, sample in samples.items()
        }

    def __getitem__(self, cell):
        return self.measurements[cell[0].name, cell[1].name]

    def shortlist(self, condition, rivals):
        return rivals


@pytest.mark.parametrize("control, is_void", [(ONES, True), (Sample(ONES.values, misses=2), False), (times(3), False)])
def test_win_is_void_if_the_control_wins_too(control, is_void):
    study = MadeUpStudy(ours=ONES, rival=times(2), no_exchange=control)
    row = rows.compare_times(
        study, "delay", Condition("here", None), Contestant("ours", None), [Contestant("rival", None)]
    )
    assert ("void" in row.verdict) == is_void
    assert row.ours == "here: ours† against rival†"


def test_measured_seeds_never_include_tuning_seeds():
    assert Protocol(seeds=4, tuning_seeds=(1, 2)).measured_seeds == [0, 3, 4, 5]
