"""Tests that cache entries and results.json files written by earlier releases remain usable."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

import minilayup as lu
from minilayup.experiments import trials
from tests.experiments.make_release_fixtures import run_sweep


@pytest.fixture(params=["9e1a84e", "ce1e980"])
def release(request: pytest.FixtureRequest) -> Path:
    return Path(__file__).with_name("releases") / request.param


def load_json(path: Path) -> Any:
    return json.loads(path.read_text(encoding="utf-8"))


def assert_contains(new: Any, old: Any, *, compare_values: bool = True) -> None:
    """Assert that JSON data has everything that the old data has. Dictionaries may have gained keys."""
    if isinstance(old, dict):
        for key in old:
            assert_contains(new[key], old[key], compare_values=compare_values)
    elif isinstance(old, list):
        for new_item, old_item in zip(new, old, strict=True):
            assert_contains(new_item, old_item, compare_values=compare_values)
    elif compare_values:
        assert new == old


def test_cache_entries_load_without_loss(release: Path) -> None:
    outcome_types = set()
    for path in (release / "cache").iterdir():
        entry = load_json(path)
        outcome = trials.read(path)
        outcome_types.add(type(outcome))

        if "diverged" in entry:
            assert str(outcome) == entry["diverged"]
        else:
            assert_contains(outcome.to_dict(), entry["result"])
    assert outcome_types == {lu.Result, lu.Diverged}


def test_results_json_loads_without_loss(release: Path) -> None:
    (saved,) = load_json(release / "results.json")["comparisons"]
    results = {name: list(map(lu.Result.from_dict, runs)) for name, runs in saved["results"].items()}
    comparison = lu.Comparison(**{**saved, "results": results})

    assert_contains(comparison.to_dict(), saved)
    assert [row[0] for row in comparison.table().rows] == ["stable"]


@pytest.mark.ci_cases("ce1e980")
@pytest.mark.slow
def test_rerun_leaves_old_cache_intact_and_keeps_the_results_format(release: Path, tmp_path: Path) -> None:
    folder = shutil.copytree(release / "cache", tmp_path / "cache")
    before = {path: path.read_bytes() for path in folder.iterdir()}

    sweep = run_sweep(folder)

    assert {path: path.read_bytes() for path in before} == before
    assert len(list(folder.iterdir())) == 2 * len(before)  # Results of other code are never reused.
    written = load_json(sweep.to_json(tmp_path / "results.json"))
    assert_contains(written, load_json(release / "results.json"), compare_values=False)
