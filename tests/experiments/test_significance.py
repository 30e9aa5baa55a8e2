"""Tests for the significance tests and their verdicts."""

import math
import re
from pathlib import Path

import numpy as np
import pytest
from scipy import stats

from minilayup.experiments.race.runner import SEEDS
from minilayup.experiments.significance import MethodVerdict, PairedTest

NOTEBOOK = Path(__file__).parents[2] / "notebooks" / "quick_gpu_experiment.ipynb"
NOISE = 0.15  # The standard deviation of the log time to the target, in a race on two cores.
# The noise of five methods, relative to each other.
SPREADS = {"equal": [1] * 5, "rising threefold": [1, 1.5, 2, 2.5, 3], "one erratic": [1, 1, 1, 1, 3]}


def draw_tests(times, seeds=SEEDS, noise=NOISE, count=400, spread=1):
    """Yield the tests of simulated comparisons, in which the methods "0", "1" and so on truly take these times."""
    rng = np.random.default_rng(0)
    noises = noise * np.broadcast_to(spread, len(times)) / np.sqrt(np.mean(np.square(spread)))
    for index in range(count):
        errors = rng.normal(0, np.roll(noises, index)[:, None], (len(times), seeds))
        logs = np.log(times)[:, None] + errors + rng.normal(size=seeds)
        yield PairedTest({str(k): list(row) for k, row in enumerate(logs)}, least=True)


def differ(test, first, second):
    _, low, high = test.estimate_difference(first, second)
    return not low <= 0 <= high


def has_winner(test):
    return len(test.list_leaders()) == 1


def test_two_methods_are_compared_by_a_paired_t_test() -> None:
    a = [1.0, 2.0, 3.0, 4.5]
    b = [1.5, 2.25, 3.75, 5.0]
    test = PairedTest({"a": a, "b": b}, least=True)
    expected = stats.ttest_rel(a, b)
    assert test.best == "a"
    assert test.compute_p_value("b", "a") == pytest.approx(expected.pvalue)
    assert test.estimate_difference("a", "b") == pytest.approx((-0.5, *expected.confidence_interval()))
    assert PairedTest({"a": a, "b": b}, least=False).best == "b"

    test = PairedTest({"a": a, "same": a, "always 1 more": [value + 1 for value in a]}, least=True)
    assert [test.compute_p_value(name, "a") for name in ("same", "always 1 more")] == [1.0, 0.0]
    assert test.count_seeds("a", "same", 0.1) == 2


def test_each_pair_has_its_own_t_test_with_the_bonferroni_correction() -> None:
    a, b = [1.0, 2.0, 3.0, 4.5], [1.5, 2.25, 3.75, 5.0]
    expected = stats.ttest_rel(a, b)
    tests = [PairedTest({"a": a, "b": b, "c": c}, least=True) for c in ([9, 10.1, 11, 12.4], [0, 30, 1, 20])]
    for test in tests:
        assert test.compute_p_value("a", "b") == pytest.approx(3 * expected.pvalue)
        assert test.estimate_difference("a", "b")[1:] == pytest.approx(expected.confidence_interval(1 - 0.05 / 3))
    assert len({test.count_seeds("a", "b", 0.2) for test in tests}) == 1


def test_interval_excludes_zero_exactly_if_the_difference_is_significant() -> None:
    tests = list(draw_tests([1, 1.3, 1.3, 1.3, 1.6], seeds=5, count=12))
    assert {differ(test, *"01") for test in tests} == {False, True}
    for test in tests:
        for pair in ("01", "14"):
            assert differ(test, *pair) == (test.compute_p_value(*pair) < 0.05)


@pytest.mark.sampled
@pytest.mark.parametrize("spread", SPREADS.values(), ids=SPREADS)
def test_race_finds_a_lead_of_a_quarter_two_times_in_three(spread) -> None:
    def count_wins(seeds, count):
        tests = draw_tests([1, *[1.25] * 4], seeds, count=count, spread=spread)
        return np.mean([test.list_leaders() == ["0"] for test in tests])

    assert count_wins(SEEDS, count=3_000) > 2 / 3
    assert count_wins(3, count=400) < 0.1


def test_notebook_finds_a_lead_of_a_quarter_over_its_baseline_two_times_in_three() -> None:
    seeds = int(re.search(r'"seeds = (\d+)', NOTEBOOK.read_text("utf-8"))[1])
    tests = draw_tests([1, *[1.25] * 4], seeds, noise=0.19, count=2_000)  # Its short runs are noisier than the race's.
    assert np.mean([differ(test, "0", "1") for test in tests]) > 2 / 3


def test_race_rarely_splits_a_tie_and_calls_twice_the_time_slower() -> None:
    tests = list(draw_tests([1, 1, 2, 2, 2]))
    assert np.mean([has_winner(test) for test in tests]) < 0.07
    assert all(differ(test, "4", test.best) for test in tests)


@pytest.mark.sampled
@pytest.mark.parametrize("spread", SPREADS.values(), ids=SPREADS)
@pytest.mark.parametrize("seeds", [3, SEEDS])
def test_about_one_comparison_of_equal_methods_in_twenty_claims_a_difference(seeds, spread) -> None:
    tests = list(draw_tests([1] * 5, seeds, count=2_000, spread=spread))
    # A comparison tests each method against the baseline and against the best, and a race names its leaders.
    claims = [any(differ(test, name, other) for name in "01234" for other in {"0", test.best}) for test in tests]
    assert 0.02 < np.mean(claims) < 0.06
    assert 0.02 < np.mean([len(test.list_leaders()) < 5 for test in tests]) < 0.06


@pytest.mark.slow
@pytest.mark.parametrize(("methods", "noise"), [(2, 0.2), (5, 0.12), (5, 0.3)])
def test_stated_number_of_seeds_detects_the_lead_about_two_times_in_three(methods, noise) -> None:
    (pilot,) = draw_tests([1] * methods, seeds=300, noise=noise, count=1)
    seeds = pilot.count_seeds("0", "1", math.log(1.25))
    tests = draw_tests([1, *[1.25] * (methods - 1)], seeds, noise)
    assert 0.62 < np.mean([differ(test, "0", "1") for test in tests]) < 0.85


@pytest.mark.parametrize(
    ("by_time", "p_value", "text"),
    [
        (True, None, "fastest"),
        (False, None, "best"),
        (True, 0.0, "slower, p <0.001"),
        (False, 0.049, "worse, p 0.049"),
        (True, 0.05, "unclear, p 0.05"),
    ],
)
def test_verdict_strings_match_earlier_releases(by_time: bool, p_value: float | None, text: str) -> None:
    assert str(MethodVerdict(by_time, p_value)) == text
