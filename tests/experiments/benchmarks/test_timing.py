"""Tests of paired timing and benchmark summaries."""

import itertools

from minilayup.experiments.benchmarks.timing import BenchmarkResult, alternate, ratios


def test_result_has_median_and_interquartile_range():
    result = BenchmarkResult.of("a / b", [5.0, 1.0, 2.0, 4.0, 3.0], 1.0)
    assert (result.median, result.spread) == (3.0, 2.0)


def test_ratios_warms_up_and_alternates_order():
    order = []

    def ours():
        order.append("ours")
        return 2.0

    def theirs():
        order.append("theirs")
        return 4.0

    assert ratios(ours, theirs, 2) == [0.5, 0.5]
    assert order == ["ours", "theirs", "ours", "theirs", "theirs", "ours"]  # The first two are the warm-up.


def test_alternate_reverses_the_order_in_each_round():
    count_calls = itertools.count().__next__
    assert alternate([count_calls] * 3, rounds=3) == [[0, 5, 6], [1, 4, 7], [2, 3, 8]]
