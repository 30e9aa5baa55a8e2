"""Tests for the settings of the full race."""

import json

import pytest

import minilayup as lu
from minilayup.data.datasets import shipped_folder
from minilayup.experiments.race import runner


@pytest.mark.parametrize("samples", [4_000, 16_000])
def test_learning_rate_decays_to_zero_at_the_end_of_the_race(samples, monkeypatch):
    options = {}
    monkeypatch.setattr(runner, "sweep", lambda *args, **kwargs: options.update(kwargs))
    runner.run_race(lu.Sweep("race"), samples=samples)
    positions = 1_000, 2_000, (2_000 + samples) // 2, samples
    assert [options["schedule"](position) for position in positions] == pytest.approx([0.5, 1, 0.5, 0], abs=0.01)


@pytest.mark.parametrize("workers", [2, 4])
def test_stored_settings_have_passed_their_check_on_real_threads(workers):
    # Tuning again removes the checks from the file. `bench/tune_race.py --check` adds new ones.
    checks = json.loads((shipped_folder() / runner.RATES).read_bytes())["checks"][str(workers)]
    outcomes = {(condition, name): outcome for condition in checks for name, outcome in checks[condition].items()}
    assert set(outcomes) == {(each, name) for each in ("equal", "slowed") for name in runner.contestants(workers)}
    assert {(outcome["runs"], outcome["diverged"]) for outcome in outcomes.values()} == {(30, 0)}
