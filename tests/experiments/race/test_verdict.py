"""Tests for the outcome of a race: who won, and why."""

import random
import re
from dataclasses import replace

import numpy as np
import pytest
from scipy import stats

import minilayup as lu
from minilayup.experiments.race import preview, runner
from minilayup.experiments.race.verdict import Standings, describe_race, judge_race
from tests.experiments.helpers import race_with_times, runs_with_scores, runs_with_times

FAST, SLOW = [4.0, 4.1, 4.2], [8.0, 8.3, 8.4]
MISSES = [[0.0, 0.2, 0.3], [0.0, 0.2, 0.31], [0.0, 0.2, 0.32]]


def judge(diverged: dict[str, int] | None = None, **results: list[lu.Result]) -> Standings:
    errors = {name: ["seed 2: far"] * count for name, count in (diverged or {}).items()}
    return Standings(lu.Sweep("race", {"equal": lu.Comparison("title", results, 0.5, diverged=errors)}), "equal")


def get_results(standings: Standings) -> list[tuple[str, str]]:
    return [(name, result) for name, result, *_ in standings.tabulate().rows]


def make_runs(times: list[float], samples: float = 1.0, **fields: object) -> list[lu.Result]:
    """Return runs that reach the target at the given times, after 500 times ``samples`` samples."""
    return [
        replace(run, points=[replace(point, samples=samples * point.samples) for point in run.points], **fields)
        for run in runs_with_times(*times)
    ]


@pytest.mark.parametrize("winner", runner.contestants(2))
def test_any_method_can_win(winner) -> None:
    standings = judge(**{name: make_runs(FAST if name == winner else SLOW) for name in runner.contestants(2)})
    (first, result), *others = get_results(standings)
    assert first == {"SGD": "single-worker SGD", "SyncSGD": "synchronous SGD"}.get(winner, winner)
    assert [result, *{result for _, result in others}] == ["winner", "slower"]
    assert standings.describe().startswith(f"No straggler: {first} won in 4.10 s, ahead of ")


@pytest.mark.parametrize(
    ("ours", "reason"),
    [
        ({}, "had 2.01 times the throughput"),
        ({"threads": 3}, "had 2.01 times the throughput with 3 threads against 1"),
        ({"samples": 0.6}, "needed 40% fewer samples"),
        ({"samples": 0.8}, "had 1.61 times the throughput"),
        ({"samples": 0.25}, "needed 75% fewer samples"),
        ({"samples": 1.5}, "had 3.01 times the throughput"),
    ],
)
def test_reason_follows_the_measurements(ours, reason) -> None:
    standings = judge(B=make_runs(SLOW), A=make_runs(FAST, **ours))
    assert standings.describe() == f"No straggler: A won in 4.10 s, ahead of B (8.23 s). It {reason}."


@pytest.mark.parametrize(
    ("times", "ending"),
    [
        (SLOW, "ahead of B (8.23 s). It had 2.01 times the throughput, and some runs of B lost the target again."),
        (FAST, "between A (4.10 s) and B (4.10 s). Some runs of B lost the target again."),
    ],
)
def test_verdict_names_a_method_that_lost_the_target_again(times, ending) -> None:
    first, *others = make_runs(times)
    fallen = replace(first, points=[*first.points[:-1], replace(first.points[-1], score=0.4)])
    assert judge(A=make_runs(FAST), B=[fallen, *others]).describe().endswith(ending)


def test_verdict_counts_the_methods_of_a_wide_tie() -> None:
    standings = judge(**{name: make_runs(FAST) for name in "ABCDE"})
    assert standings.describe() == "No straggler: too close to call between 5 methods, led by A (4.10 s)."


def test_winner_needs_only_its_paired_tests() -> None:
    standings = judge(A=make_runs(FAST), B=make_runs([4.7, 5.0, 5.5]), C=make_runs([50.0, 70.0, 100.0]))
    assert not standings.contest.rank()["B"].is_behind  # The corrected test.
    assert "A won" in standings.describe()


def test_headline_of_an_interrupted_race_counts_the_seeds_of_each_condition() -> None:
    headline, *_ = describe_race(judge_race(race_with_times(A=(FAST, FAST[:1]), B=(SLOW, SLOW[:1]))))
    assert headline.endswith("on Fashion-MNIST, over 3 seeds with no straggler and 1 seed with one straggler:")
    assert describe_race([]) == []


@pytest.mark.parametrize("close", [FAST, [4.3, 3.9, 4.4]], ids=["tie", "noise"])
def test_lead_within_the_noise_is_too_close_to_call(close) -> None:
    standings = judge(C=make_runs(SLOW), A=make_runs(FAST), B=make_runs(close))
    assert get_results(standings) == [("A", "too close to call"), ("B", "too close to call"), ("C", "slower")]
    assert re.fullmatch(r"No straggler: too close to call between A \(4.10 s\) and B \(.{6}\)\.", standings.describe())


@pytest.mark.parametrize("seed", range(5))
def test_table_bars_and_sentence_agree_with_the_significance_test(seed) -> None:
    draw = random.Random(seed).uniform
    standings = judge(**{name: make_runs([draw(1, 1.3) * 100 * 1.2**k for _ in "abc"]) for k, name in enumerate("ABC")})
    results = get_results(standings)
    behind = {name for name, verdict in standings.contest.rank().items() if verdict.is_behind}
    fastest, *others = (np.log(standings.contest.to_target(name)) for name, _ in results)
    if all(stats.ttest_rel(fastest, other).pvalue < 0.05 for other in others):
        behind = {name for name, _ in results[1:]}
    assert {name for name, result in results if result == "slower"} == behind
    assert (" won in " in standings.describe()) == (len(behind) == 2)
    assert re.findall(r"(\w) +#+ \d+ s, (.+)", preview.format_bars(standings)) == results


def test_time_in_the_table_is_samples_over_throughput() -> None:
    (row,) = judge(A=make_runs([1.0, 4.0], samples=2, waiting=[0.1, 0.3])).tabulate().rows
    assert row[2:] == ["2.00 (1.00–4.00)", "1,000", "500", "20%", "100.0% ± 0.0"]


def test_method_that_misses_or_diverges_once_cannot_win_and_shows_no_time() -> None:
    unsteady = [*make_runs([1.0, 1.0]), runs_with_scores(*MISSES)[2]]
    standings = judge({"D": 1}, C=unsteady, D=make_runs([1.0, 1.0]), A=make_runs(FAST), B=make_runs(SLOW))
    assert "A won" in standings.describe()
    rows = standings.tabulate().rows
    assert [row[:3] for row in rows[2:]] == [["C", "1 of 3 missed", "–"], ["D", "1 of 3 diverged", "–"]]
    assert rows[3][3:5] == ["–", "500"]  # The throughput is still known.


@pytest.mark.parametrize(
    ("results", "diverged", "sentence"),
    [
        ({"A": [4.0], "B": [9.0]}, {}, "too close to call, because one seed"),
        ({"A": FAST, "B": SLOW, "C": [1.0, 1.0]}, {}, "no winner, because the race stopped"),
        ({"A": FAST, "B": SLOW, "C": []}, {}, "no winner, because the race stopped"),
        ({"A": FAST, "B": SLOW[:2], "C": FAST[:2]}, {"A": 1}, "no winner, because the race stopped"),
        ({"A": [], "B": []}, {}, "no winner, because the race stopped"),
        ({"A": [], "B": []}, {"A": 3, "B": 3}, "no winner, because every run diverged"),
        ({"A": FAST[:2], "B": []}, {"A": 1, "B": 3}, "no winner, because no method reached 50% accuracy in every run"),
        ({"A": [], "B": SLOW}, {"A": 3}, "B won, because only it reached 50% accuracy in every run (in 8.23 s)"),
    ],
)
def test_incomplete_races(results, diverged, sentence) -> None:
    standings = judge(diverged, **{name: make_runs(times) for name, times in results.items()})
    assert standings.describe().startswith(f"No straggler: {sentence}")
    assert ("winner" in map(standings.format_result, results)) == (" won" in sentence)


def test_only_method_on_target_needs_significantly_fewer_samples() -> None:
    on_target = runs_with_scores(*([0.0, 0.2, score] for score in (0.53, 0.52, 0.525)))
    almost = runs_with_scores(*([0.0, 0.2, score] for score in (0.55, 0.49, 0.53)))
    assert "A won, because only it" in judge(B=runs_with_scores(*MISSES), A=on_target).describe()
    assert "too close to call: only A" in judge(B=almost, A=on_target).describe()
    assert "no method reached 50%" in judge(B=almost, A=runs_with_scores(*MISSES)).describe()


def test_only_method_on_target_can_win_with_runs_that_stop_there() -> None:
    stopped = runs_with_scores(*([0.0, 0.2, score] for score in (0.6, 0.62, 0.65)))
    stopped = [replace(run, settings={**run.settings, "target": 0.5}) for run in stopped]
    assert "A won, because only it" in judge(B=runs_with_scores(*MISSES), A=stopped).describe()


def test_upper_bound_names_no_winner() -> None:
    standings = judge(A=runs_with_scores(*[[0.0, 0.9]] * 3), B=make_runs(FAST), C=make_runs(SLOW))
    assert "too early to be timed" in standings.describe()
    assert {result for _, result in get_results(standings)} == {"not ranked"}


@pytest.mark.parametrize("single", [[1.0] * 3, [20.0] * 3], ids=["faster", "slower"])
def test_single_worker_does_not_compete_with_a_straggler(single) -> None:
    _, slowed = judge_race(race_with_times(SGD=(single, single), A=(FAST, FAST), B=(FAST, SLOW)))
    assert get_results(slowed) == [("A", "winner"), ("B", "slower")]
    assert slowed.tabulate().notes == ["Without a straggler, single-worker SGD took only 1.00 s."] * (single[0] == 1)
    assert "SGD" not in slowed.describe()


@pytest.mark.parametrize("workers", [2, 3, 4, 8])
def test_straggler_of_pd_asgd_is_one_of_several_backward_threads(workers) -> None:
    (method,) = (each for each in runner.contestants(workers).values() if isinstance(each, lu.PDASGD))
    assert method.backward > method.forward
    assert method.forward <= workers - 1 < method.threads


@pytest.mark.parametrize("has_graphs", [False, True])
def test_outputs_name_the_methods_that_the_host_limited(has_graphs) -> None:
    def make_loaded_runs(load: float) -> list[lu.Result]:
        runs = make_runs(FAST, host_load=load)
        return [replace(run, settings={**run.settings, "cuda_graphs": has_graphs}) for run in runs]

    standings = judge(busy=make_loaded_runs(0.95), idle=make_loaded_runs(0.1))
    comparison = standings.contest
    for output in (standings.tabulate(), comparison, comparison.table(), lu.Sweep("", {"equal": comparison}).table()):
        text = " ".join(str(output).split())
        assert "limited these runs (time that Python was busy: 95% in busy), so " in text
        assert bool(re.search("so pass (cuda_graphs=True|--cuda-graphs)", text)) != has_graphs
