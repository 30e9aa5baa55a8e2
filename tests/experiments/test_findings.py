"""Tests for the plain-language summaries of comparisons and races."""

import math
import re
from dataclasses import replace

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
    assert text.startswith("A and C tie for the shortest time to 50% test accuracy. Behind: B (4.0 times as long).")
    assert "minilayup race --engine virtual" in text


def test_summary_names_methods_that_missed_the_target() -> None:
    race = lu.Comparison(
        "race",
        {"A": runs_with_times(1.0, 1.1), "B": runs_with_times(4.0, 4.4), "C": runs_with_times(1.0, 1.2)},
        0.5,
        diverged={"C": ["seed 2: far"]},
    )
    assert "C (not every run finished or reached the target)" in describe_comparison(race)
    race.target = 1.5
    assert "tie for the best final accuracy" in describe_comparison(race)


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
    assert "synchronous SGD and LayUp tie for the shortest time" in findings[1]
    assert findings[-2:] == [
        "Without a straggler, SGD() trains 1,000 samples in 8.2 s and synchronous SGD in 8.2, a speedup of "
        "1.0 (1.0–1.0): no clear difference. Their final accuracies are 100.0% and 100.0%: no clear difference.",
        "With the straggler, SGD() trains 1,000 samples in 9.9 s and synchronous SGD in 32.4, a speedup of "
        "3.3 (3.1–3.4): LayUp is faster. Their final accuracies are 100.0% and 100.0%: no clear difference.",
    ]  # All made-up runs are copies of a run of SGD().
    assert math.isnan(time_ratio(race.comparisons["slowed"], "Hogwild", race.comparisons["equal"], "Hogwild"))
    table = tabulate_race(race)
    for comparison in race.comparisons.values():
        del comparison.results["Hogwild"]  # Its noise inflates the pooled variance of Tukey's test.
    assert list_findings(race)[1] == (
        "With the straggler, LayUp has the shortest time to 50% test accuracy. "
        "Behind: single-worker SGD (1.8 times as long), synchronous SGD (3.3 times as long)."
    )
    assert len(table.columns) <= 6
    assert [row[3] for row in table.rows] == ["–", "4.0", "1.2", "–"]


def test_race_without_findings_gives_the_reason() -> None:
    noise = race_with_times(SyncSGD=([4.0, 9.0], [9.0, 4.1]), LayUp=([9.0, 4.0], [4.1, 9.0]))
    assert all("tie for" in text or "no clear difference. Their" in text for text in describe_race(noise))
    assert describe_race(race_with_times(SyncSGD=([4.0], [9.0]))) == [TOO_FEW_SEEDS]
    assert list_findings(lu.Sweep("race")) == []
    assert tabulate_race(lu.Sweep("race")).rows == []


def test_race_without_findings_names_methods_that_missed_the_target() -> None:
    race = race_with_times(A=([4.0, 9.0], [9.0, 4.1]), B=([9.0, 4.0], [4.1, 9.0]))
    race.comparisons["slowed"].results["C"] = runs_with_scores([0.1], [0.2])
    assert re.fullmatch(r"With the straggler, .* Behind: C \(not every run .* target\)\.", describe_race(race)[-1])


def test_race_says_when_layup_loses() -> None:
    race = race_with_times(SyncSGD=([4.0, 4.1, 4.2],) * 2, LayUp=([8.0, 8.1, 8.5],) * 2)
    for run, score in zip(race.comparisons["slowed"].results["LayUp"], (0.8, 0.81, 0.82)):
        run.points[-1] = replace(run.points[-1], score=score)
    assert re.search(r"0\.5 .*LayUp is slower.* 81\.0% and 100\.0%: LayUp is lower\.$", describe_race(race)[-1])


def test_race_is_ranked_by_final_score_if_the_target_is_missed() -> None:
    results = {"A": runs_with_scores([0.6], [0.7]), "B": runs_with_scores([0.3], [0.4])}
    comparison = lu.Comparison("race", results, target=0.9)
    race = lu.Sweep("race", {"equal": comparison, "slowed": comparison})
    assert list_findings(race)[-1] == "With the straggler, A has the best final accuracy. Behind: B."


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
