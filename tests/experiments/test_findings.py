"""Tests for the plain-language summaries of comparisons and races."""

import math
import re

import pytest

import minilayup as lu
from minilayup.experiments.findings import (
    TOO_FEW_SEEDS,
    describe_comparison,
    describe_race,
    list_findings,
    tabulate_race,
    time_ratio,
)
from minilayup.experiments.significance import Verdict
from tests.experiments.helpers import race_with_times, runs_with_scores, runs_with_times


def test_summary_separates_significant_differences_from_noise() -> None:
    race = lu.Comparison(
        "race",
        {"A": runs_with_times(1.0, 1.1, 1.0), "B": runs_with_times(4.0, 4.4, 4.1), "C": runs_with_times(1.0, 1.2, 1.0)},
        0.5,
    )
    text = describe_comparison(race)
    assert text.startswith("A reached 50% test accuracy first, after 1.03 s and 500 samples.")
    assert "B was last, after 4.17 s and 500 samples." in text
    assert "Significantly behind A: B." in text
    assert "Not significantly different from A: C." in text
    assert "minilayup race --engine virtual" in text


def test_summary_names_methods_that_missed_the_target() -> None:
    race = lu.Comparison(
        "race",
        {"A": runs_with_times(1.0, 1.1), "B": runs_with_times(4.0, 4.4), "C": runs_with_times(1.0, 1.2)},
        0.5,
        diverged={"C": ["seed 2: far"]},
    )
    assert "Missed the target with at least one seed: C." in describe_comparison(race)
    race.target = 1.5
    assert describe_comparison(race).startswith(
        "No method reached 150% test accuracy with every seed. A had the highest final accuracy"
    )


def test_summary_explains_missing_seeds_and_runs() -> None:
    one_seed = lu.Comparison(
        "race", {"A": runs_with_times(1.0, unit="virtual s"), "B": runs_with_times(2.0, unit="virtual s")}, 0.5
    )
    assert describe_comparison(one_seed).endswith(TOO_FEW_SEEDS)
    assert describe_comparison(lu.Comparison("race", {"A": []}, 0.5)) == "No run finished."


def test_race_findings_include_only_significant_differences() -> None:
    race = race_with_times(
        SGD=([9.0, 9.1, 9.2], [9.0, 9.1, 9.2]),
        SyncSGD=([4.0, 4.1, 4.2], [16.0, 16.1, 16.5]),
        LayUp=([4.0, 4.1, 4.2], [4.8, 5.0, 5.1]),
        Hogwild=([4.0, 4.1, 4.2], [3.0, 9.0, 4.3]),
    )
    findings = list_findings(race)
    assert findings[0] == (
        "The straggler increases the time to 50% test accuracy: "
        "synchronous SGD takes 4.0 times as long, LayUp 1.2 times."
    )
    assert findings[-1] == "A single worker is 1.8 times as fast as synchronous SGD waiting for the straggler."
    assert math.isnan(time_ratio(race.comparisons["slowed"], "Hogwild", race.comparisons["equal"], "Hogwild"))
    table = tabulate_race(race)
    for comparison in race.comparisons.values():
        del comparison.results["Hogwild"]  # Its noise inflates the pooled variance of Tukey's test.
    assert list_findings(race)[1] == (
        "With the straggler, LayUp is fastest: synchronous SGD takes 3.3 times as long, single-worker SGD 1.8 times."
    )
    assert len(table.columns) <= 6
    assert [row[3] for row in table.rows] == ["–", "4.0", "1.2", "–"]


def test_race_without_findings_gives_the_reason() -> None:
    noise = race_with_times(SyncSGD=([4.0, 9.0], [9.0, 4.1]), LayUp=([9.0, 4.0], [4.1, 9.0]))
    assert describe_race(noise) == ["With a straggler, no tested method is significantly behind the best one."]
    assert describe_race(race_with_times(SyncSGD=([4.0], [9.0]))) == [TOO_FEW_SEEDS]
    assert list_findings(lu.Sweep("race")) == []
    assert tabulate_race(lu.Sweep("race")).rows == []


def test_race_without_findings_names_methods_that_missed_the_target() -> None:
    race = race_with_times(A=([4.0, 9.0], [9.0, 4.1]), B=([9.0, 4.0], [4.1, 9.0]))
    race.comparisons["slowed"].results["C"] = runs_with_scores([0.1], [0.2])
    assert re.fullmatch(r"Not tested.*missed the target.*: C\.", describe_race(race)[-1])


def test_single_worker_that_wins_is_reported_once() -> None:
    race = race_with_times(SGD=([9.0, 9.1, 9.2], [9.0, 9.1, 9.2]), SyncSGD=([4.0, 4.1, 4.2], [16.0, 16.1, 16.5]))
    assert " ".join(list_findings(race)).count("1.8 times") == 1


def test_race_is_ranked_by_final_score_if_the_target_is_missed() -> None:
    results = {"A": runs_with_scores([0.6], [0.7]), "B": runs_with_scores([0.3], [0.4])}
    comparison = lu.Comparison("race", results, target=0.9)
    race = lu.Sweep("race", {"equal": comparison, "slowed": comparison})
    assert list_findings(race) == ["With the straggler, A has a better final test accuracy than B."]


def test_summaries_do_not_depend_on_display_text(monkeypatch: pytest.MonkeyPatch) -> None:
    race = race_with_times(A=([4.0, 4.1, 4.2], [16.0, 16.1, 16.5]), B=([4.0, 4.1, 4.2], [4.8, 5.0, 5.1]))

    def summarize() -> list[object]:
        return [
            list_findings(race),
            describe_comparison(race.comparisons["slowed"]),
            tabulate_race(race),
            race.table().rows,
        ]

    before = summarize()
    monkeypatch.setattr(Verdict, "__str__", lambda verdict: "reworded")
    monkeypatch.setattr(lu.Comparison, "aim", lambda comparison: "reworded")
    race.comparisons["equal"].title = "reworded: title"
    assert summarize() == before
