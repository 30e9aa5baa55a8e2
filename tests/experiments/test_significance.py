"""Tests for the significance tests and their verdicts."""

import numpy as np
import pytest
from scipy import stats

from minilayup.experiments.significance import Verdict, compare_with_best


def test_two_methods_are_compared_by_a_paired_t_test() -> None:
    a = [1.0, 2.0, 3.0, 4.5]
    b = [1.5, 2.25, 3.75, 5.0]
    best, p_values = compare_with_best({"a": a, "b": b}, least=True)
    assert best == "a"
    assert p_values == {"b": pytest.approx(stats.ttest_rel(a, b).pvalue)}
    t = 0.5 / (np.std([0.5, 0.25, 0.75, 0.5], ddof=1) / 2)  # Mean difference over its standard error.
    assert p_values["b"] == pytest.approx(2 * stats.t.sf(t, df=3))
    assert compare_with_best({"a": a, "b": b}, least=False)[0] == "b"

    _, p_values = compare_with_best({"a": a, "same": a, "always 1 more": [value + 1 for value in a]}, least=True)
    assert p_values == {"same": 1.0, "always 1 more": 0.0}


@pytest.mark.exhaustive
def test_false_positives_are_rare_and_real_differences_are_detected() -> None:
    rng = np.random.default_rng(0)
    false_positives = 0
    detections = 0
    for _ in range(40):
        values = rng.normal(size=(6, 4)) + rng.normal(size=4)  # Each seed's effect is shared by all methods.
        equal = {str(k): list(runs) for k, runs in enumerate(values)}
        _, p_values = compare_with_best(equal, least=True)
        false_positives += min(p_values.values()) < 0.05
        _, p_values = compare_with_best({**equal, "0": list(values[0] - 8)}, least=True)
        detections += p_values["1"] < 0.05
    assert false_positives <= 4
    assert detections >= 38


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
    assert str(Verdict(by_time, p_value)) == text
