"""Tests for the settings of the full race."""

import json

import pytest

import minilayup as lu
from minilayup.data.datasets import shipped_folder
from minilayup.experiments.race import runner


@pytest.fixture
def trials(monkeypatch):
    """Collect a race's trials instead of running them."""
    collected = {}
    monkeypatch.setattr(runner, "check_trial", lambda trial, name: None)
    monkeypatch.setattr(runner, "_run_trials", lambda race, comparisons, trials, say: collected.update(trials))
    return collected


@pytest.mark.parametrize("samples", [4_000, 16_000])
def test_learning_rate_decays_to_zero_at_the_end_of_the_race(samples, trials):
    runner.run_race(lu.Sweep("race"), samples=samples)
    (schedule,) = {each.options["schedule"] for each in trials.values()}
    positions = 1_000, 2_000, (2_000 + samples) // 2, samples
    assert [schedule(position) for position in positions] == pytest.approx([0.5, 1, 0.5, 0], abs=0.01)


@pytest.mark.parametrize("workers", [2, 4])
def test_single_worker_has_one_setting_so_its_runs_can_count_under_both_conditions(workers):
    tuned = json.loads((shipped_folder() / runner.RATES).read_bytes())["workers"][str(workers)]
    assert tuned["equal"]["SGD"] == tuned["slowed"]["SGD"]


@pytest.mark.slow
def test_stopping_at_the_target_changes_no_time_and_does_not_enter_the_final_accuracy(monkeypatch):
    monkeypatch.setattr(runner, "TARGET", 0.45)
    whole, mixed = lu.Sweep("whole"), lu.Sweep("mixed")
    for race, whole_seeds in ((whole, 2), (mixed, 1)):
        runner.run_race(race, model="small-mlp", samples=4_000, seeds=2, whole_seeds=whole_seeds, engine="virtual")

    for condition, comparison in mixed.comparisons.items():
        for name, (first, stopped) in comparison.results.items():
            assert stopped.samples < 4_000 <= first.samples
            assert comparison.to_target(name) == whole.comparisons[condition].to_target(name)
            assert comparison._count_lost_targets(name) == 0
            assert comparison.final(name) == f"{first.score:.1%}"
            assert comparison.mean_curve(name)[1][-1] == first.score


@pytest.mark.parametrize("workers", [2, 4])
def test_stored_settings_have_passed_their_check_on_real_threads(workers):
    # Tuning again removes the checks from the file. `bench/tune_race.py --check` adds new ones.
    checks = json.loads((shipped_folder() / runner.RATES).read_bytes())["checks"][str(workers)]
    outcomes = {(condition, name): outcome for condition in checks for name, outcome in checks[condition].items()}
    assert set(outcomes) == {(each, name) for each in ("equal", "slowed") for name in runner.contestants(workers)}
    assert {(outcome["runs"], outcome["diverged"]) for outcome in outcomes.values()} == {(30, 0)}
