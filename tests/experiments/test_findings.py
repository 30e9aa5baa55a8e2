"""Tests for the plain-language summaries of comparisons and races."""

import random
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
)
from minilayup.experiments.race import report, runner
from minilayup.experiments.significance import Verdict
from tests.experiments.helpers import race_with_times, runs_with_scores, runs_with_times


def test_summary_explains_missing_seeds_and_runs() -> None:
    one_seed = lu.Comparison(
        "race", {"A": runs_with_times(1.0, unit="virtual s"), "B": runs_with_times(2.0, unit="virtual s")}, 0.5
    )
    assert describe_comparison(one_seed).endswith(TOO_FEW_SEEDS)
    assert describe_comparison(lu.Comparison("race", {"A": []}, 0.5)) == "No run finished."


def test_too_few_seeds_to_tell_is_no_tie() -> None:
    race = race_with_times(SyncSGD=([4.0, 9.0], [16.0, 16.1]), LayUp=([9.0, 4.0], [4.0, 4.1]))
    assert list_findings(race) == [
        "No straggler: LayUp against synchronous SGD is inconclusive: 1.00 times the throughput "
        "(95% interval 0.00–29847.17).",
        "One straggler: LayUp has 3.96 times the throughput of synchronous SGD (95% interval 3.52–4.46).",
    ]
    assert describe_race(race_with_times(SyncSGD=([4.0], [9.0]), LayUp=([4.0], [9.0]))) == [TOO_FEW_SEEDS]
    assert list_findings(lu.Sweep("race")) == []
    assert tabulate_race(lu.Sweep("race")).rows == []


@pytest.mark.parametrize("seed", range(5))
def test_each_speedup_is_the_ratio_of_two_times_in_the_table(seed) -> None:
    draw = random.Random(seed).uniform
    race = race_with_times(**{name: [[draw(1, 9) for _ in range(3)] for _ in "ab"] for name in ("SyncSGD", "LayUp")})
    race.comparisons["slowed"].results["LayUp"][0].samples += 500
    rival, ours = tabulate_race(race).rows
    for sentence, column in zip(list_findings(race), (1, 3), strict=True):
        ratio = float(rival[column].split()[0]) / float(ours[column].split()[0])
        assert float(re.search(r"([\d.]+) times", sentence)[1]) == pytest.approx(ratio, abs=0.015)


def test_runs_that_stop_at_the_target_are_compared_by_their_time_to_it() -> None:
    race = race_with_times(SyncSGD=([4.0, 4.0],) * 2, LayUp=([8.0, 8.0],) * 2)
    race.comparisons["equal"].first_run.settings["target"] = 0.5
    assert "0.50 times as fast as synchronous SGD to 50%" in list_findings(race)[0]


def test_table_shows_diverged_and_missing_runs() -> None:
    race = race_with_times(SyncSGD=([1.0, 4.0], []), LayUp=([1.0, 1.0], []))
    race.comparisons["equal"].diverged["LayUp"] = ["seed 2: far"]
    assert tabulate_race(race).rows == [
        ["SyncSGD", "4.00 (2.00–8.00)", "100.0% ± 0.0", "not run", "–"],
        ["LayUp", "1 diverged", "–", "not run", "–"],
    ]
    assert "some runs diverged" in list_findings(race)[0]


def test_other_methods_are_compared_with_the_first() -> None:
    race = race_with_times(A=([4.0, 9.0], [16.0, 36.1]), B=([9.0, 4.0], [4.0, 9.0]))
    assert "B is 4.01 times as fast as A" in list_findings(race)[1]


@pytest.mark.parametrize("workers", [2, 3, 4, 8])
def test_straggler_of_pd_asgd_is_one_of_several_backward_threads(workers) -> None:
    (method,) = (each for each in runner.contestants(workers).values() if isinstance(each, lu.PDASGD))
    assert method.backward > method.forward
    assert method.forward <= workers - 1 < method.threads


def test_curves_emphasize_layup_and_leave_out_the_untrained_model(monkeypatch: pytest.MonkeyPatch) -> None:
    (low,), (high,) = (runs_with_scores([0.1, *[score] * 10]) for score in (0.8, 0.85))
    monkeypatch.setattr(report.plotting, "render", lambda figure, description: figure)
    figure = report.curves(lu.Comparison("title", {"SGD": [low], "mine": [replace(high, method="LayUp()")]}))
    for axes in figure.axes:
        layup, other = axes.lines
        assert layup.get_label() == "mine"
        assert layup.get_linewidth() > other.get_linewidth()
        assert layup.get_zorder() > other.get_zorder()
        assert axes.get_ylim() == pytest.approx((0.8, 0.85), abs=0.01)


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
