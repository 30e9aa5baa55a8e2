"""A score that is NaN or infinite is reported as such, and never wins a ranking or a tuning."""

import csv
import json
import math
from dataclasses import replace
from itertools import permutations

import pytest
from matplotlib.figure import Figure
from typer.testing import CliRunner

import minilayup as lu
from minilayup.cli import app
from minilayup.experiments import trials
from minilayup.experiments.compare import best_rate
from tests.experiments.helpers import compare, runs_with_scores
from tests.experiments.tiny_task import make_tiny_task


@pytest.fixture(autouse=True)
def no_process_pool(monkeypatch):
    monkeypatch.setattr(trials, "_compute_in_processes", lambda *_: iter(()))


def make_nan_task(*_, **__):
    return replace(make_tiny_task(), accuracy=lambda model, batch: math.nan)


def runs_with_losses(*curves):
    return [replace(run, metric="loss") for run in runs_with_scores(*curves)]


@pytest.mark.parametrize("target", [None, 5.0])
@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
def test_method_with_one_non_finite_seed_is_not_ranked_in_any_order(value, target):
    results = {
        "broken": runs_with_losses([9, 6, 0.1, 0.1], [9, 6, 0.1, value]),
        "good": runs_with_losses([9, 7, 2, 1.0], [9, 7, 2, 1.1]),
        "poor": runs_with_losses([9, 8, 7, 3.0], [9, 8, 7, 3.2]),
    }
    for order in permutations(results):
        comparison = lu.Comparison("title", {name: results[name] for name in order}, target)
        assert list(comparison.rank()) == ["good", "poor"]
        assert comparison.verdicts()["broken"] == f"not ranked, {value}"
        assert f"its final loss is {value}." in repr(comparison)
        assert "not ranked, because" in str(comparison.table())


def test_earlier_nan_does_not_disturb_the_final_score_or_the_time():
    results = {
        "poor": runs_with_scores([0.1, 0.2, 0.3, 0.6], [0.1, 0.2, 0.3, 0.5]),
        "good": runs_with_scores([0.1, math.nan, 0.8, 0.9], [math.nan, 0.2, 0.8, 0.9]),
    }
    assert lu.Comparison("title", results).verdicts()["good"] == "best"
    assert lu.Comparison("title", results, target=0.5).to_target("good", "samples") == pytest.approx([200, 150])


@pytest.mark.parametrize("target", [None, 0.5])
@pytest.mark.parametrize("has_cache", [False, True], ids=["uncached", "cached"])
def test_comparison_of_only_nan_scores_has_every_output(has_cache, target, tmp_path):
    methods = {"a": lu.SGD(), "b": lu.Hogwild(2)}
    comparison = compare(methods, make_nan_task(), target=target, cache=tmp_path / "cache" if has_cache else None)
    assert comparison.rank() == {}
    assert comparison.verdicts() == dict.fromkeys(methods, "not ranked, nan")
    for text in (repr(comparison), comparison._repr_html_()):
        assert "its final accuracy is nan." in text
        assert "not ranked, because a run" in text
    assert all("nan" in row for row in comparison.table().rows)

    axes = comparison.plot("seconds", Figure().subplots())
    axes.figure.draw_without_rendering()
    assert [text.get_text() for text in axes.get_legend().get_texts()] == ["a (ends at nan)", "b (ends at nan)"]

    lines = comparison.to_csv(tmp_path / "runs.csv").read_text().splitlines()
    assert [row["accuracy"] for row in csv.DictReader(lines)] == ["nan"] * 4
    saved = json.loads(comparison.to_json(tmp_path / "runs.json").read_text(), parse_constant=pytest.fail)
    assert math.isnan(lu.Result.from_dict(saved["results"]["a"][0]).score)


def test_sweep_does_not_mark_a_method_with_a_nan_score_as_fastest():
    results = {
        "broken": runs_with_scores([0.1, 0.4, 0.9, 0.9], [0.1, 0.4, 0.9, math.nan]),
        "good": runs_with_scores([0.1, 0.2, 0.6, 0.9], [0.1, 0.2, 0.7, 0.9]),
        "poor": runs_with_scores([0.1, 0.2, 0.3, 0.6], [0.1, 0.2, 0.3, 0.5]),
    }
    sweep = lu.Sweep("title", {"plain": lu.Comparison("title", results, target=0.5)})
    table = sweep.table()
    assert [row[1].endswith("*") for row in table.rows[:2]] == [False, True]
    assert "nan or inf: broken." in str(table)
    sweep.plot().draw_without_rendering()


@pytest.fixture
def set_losses(monkeypatch):
    """Replace training by a function from the rate and the seed to the test losses, or to None for a divergence."""
    (template,) = runs_with_losses([9.0])

    def set_losses(get_losses):
        def train(task, method, *, seed, rule, lr=None, **_):
            lr = lr or rule.lr
            if (losses := get_losses(lr, seed)) is None:
                raise lu.Diverged("The loss is nan.")
            (run,) = runs_with_losses([9.0, *losses])
            return replace(run, settings={**template.settings, "seed": seed, "lr": lr})

        monkeypatch.setattr(trials, "train", train)

    return set_losses


def tune(**options):
    return compare({"m": lu.SGD()}, replace(make_tiny_task(), accuracy=None), **options)


@pytest.mark.parametrize("has_cache", [False, True], ids=["uncached", "cached"])
@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
@pytest.mark.parametrize("broken, best", [(0.1, 0.2), (0.2, 0.1), (0.4, 0.1)])
def test_rate_with_one_non_finite_evaluation_is_not_chosen(broken, best, value, has_cache, set_losses, tmp_path):
    set_losses(lambda lr, seed: [value if seed == 101 else 0.0, 0.0] if lr == broken else [lr, lr])
    comparison = tune(rates=[0.4, 0.1, 0.2], cache=tmp_path if has_cache else None)
    assert comparison.first_run.settings["lr"] == best == best_rate(comparison.tried["m"])
    assert math.isnan(comparison.tried["m"][broken])


@pytest.mark.parametrize("target", [None, 1.0])
@pytest.mark.parametrize("value", [math.nan, -math.inf])
@pytest.mark.parametrize("broken, best", [(0.04, 0.05), (0.05, 0.04)], ids=["first", "second"])
def test_configuration_with_one_non_finite_evaluation_is_not_chosen(broken, best, value, target, set_losses):
    set_losses(lambda lr, seed: [2.0, value if seed == 101 else 0.0, 0.0] if lr == broken else [5.0, 4.0, 3.0])
    assert tune(configurations=2, target=target).tuned["m"].rule.lr == best


@pytest.mark.parametrize("options", [{"rates": [0.2, 0.1]}, {"configurations": 2}], ids=["rates", "configurations"])
@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_tuning_without_a_finite_score_says_so(value, options, set_losses):
    set_losses(lambda lr, seed: [value])
    with pytest.warns(UserWarning, match="m is not tuned"):
        comparison = tune(**options)
    assert "m is not tuned" in str(comparison.table())
    assert comparison.final("m") == str(value)


def test_rate_that_diverges_is_not_preferred_to_nan(set_losses):
    set_losses(lambda lr, seed: None if lr == 0.2 else [math.nan, 0.5])
    with pytest.warns(UserWarning, match="not tuned.* the smallest one, 0.1"):
        assert not compare([lu.SGD()], rates=[0.1, 0.2]).diverged


def strict_accuracy(model, batch):
    if not model(batch[0]).isfinite().all():
        raise ValueError("Input contains NaN.")
    return lu.tasks.classification_accuracy(model, batch)


@pytest.mark.parametrize("samples", [8, 96], ids=["finite weights", "diverged"])
def test_unstable_rate_does_not_stop_tuning_if_the_metric_rejects_its_outputs(samples):
    task = replace(make_tiny_task(), accuracy=strict_accuracy)
    comparison = compare([lu.SGD()], task, rates=[0.1, 1e30], samples=samples, evaluate_every=8)
    assert comparison.first_run.settings["lr"] == 0.1
    assert math.isnan(comparison.tried["SGD()"][1e30]) == (samples == 8)


def test_command_prints_a_nan_score(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("minilayup.commands.compare.fashion_mnist", make_nan_task)
    with pytest.warns(UserWarning, match="not tuned"):
        result = CliRunner().invoke(app, ["compare", "sgd", "--samples", "32"], catch_exceptions=False)
    assert result.exit_code == 0
    assert "its final accuracy is nan." in result.stdout
