"""Tests for `minilayup.sweep`."""

import csv
import json
from pathlib import Path

import pytest

import minilayup as lu
from minilayup.errors import ArgumentError
from tests.experiments.helpers import QUADRATIC, runs_with_times, toy_task


@pytest.mark.slow
def test_sweep_compares_under_each_condition(tmp_path: Path) -> None:
    conditions = {"equal": {}, "one 9x slower": {"slow": {1: 9.0}}, "far": {"link": lu.Link(latency=30.0)}}
    reported = []
    with pytest.warns(UserWarning, match="Gossip skipped"):  # Under the condition "far".
        sweep = lu.sweep(
            toy_task(),
            [lu.SyncSGD(2), lu.LayUp(2)],
            conditions,
            target=0.4,
            samples=480,
            batch_size=8,
            evaluate_every=160,
            seeds=3,
            rule=lu.rules.SGD(lr=0.3),
            engine="virtual",
            progress=False,
            finished=reported.append,
        )
    assert reported == list(sweep.comparisons.values())
    table = sweep.table()
    assert table.columns == ["method", *(f"{name}: virtual s to 40%" for name in conditions), "geometric mean"]
    times = {name: comparison.to_target("SyncSGD()") for name, comparison in sweep.comparisons.items()}
    assert all(slow > 2 * fast for slow, fast in zip(times["one 9x slower"], times["equal"]))
    figure = sweep.plot()
    assert [axes.get_title() for axes in figure.axes] == list(conditions)
    with sweep.to_csv(tmp_path / "runs.csv").open(newline="", encoding="utf-8") as file:
        assert [row["condition"] for row in csv.DictReader(file)] == [name for name in conditions for _ in range(6)]
    saved = json.loads(sweep.to_json(tmp_path / "all.json").read_text("utf-8"), parse_constant=pytest.fail)
    assert len(saved["comparisons"]) == 3


def test_invalid_conditions_fail_before_training() -> None:
    with pytest.raises(ArgumentError, match=r"argument='slwo'.*Did you mean 'slow'"):
        lu.sweep(QUADRATIC, [lu.SGD()], {"a": {}, "b": {"slwo": {0: 2.0}}}, target=0.1, samples=8)
    with pytest.raises(ArgumentError, match=r"'a'.*target="):
        lu.sweep(QUADRATIC, [lu.SGD()], {"a": {}}, samples=8)


def test_table_stars_methods_that_are_not_significantly_slower() -> None:
    results = {
        "A": runs_with_times(1.0, 1.1, 1.0),
        "B": runs_with_times(4.0, 4.4, 4.1),
        "C": runs_with_times(1.0, 1.2, 1.0),
    }
    sweep = lu.Sweep("sweep", {"condition": lu.Comparison("comparison", results, target=0.5)})
    assert [name for name, cell, _ in sweep.table().rows if cell.endswith(" *")] == ["A", "C"]
