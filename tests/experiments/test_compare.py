"""Tests for `minilayup.compare`: equal starting conditions, learning rate tuning and interrupts."""

import json
import math

import pytest
import torch
from recipes import ENGINES, assert_same

import minilayup as lu
from minilayup.errors import ArgumentError
from minilayup.experiments import trials
from minilayup.experiments.compare import best_rate, score_curve
from tests.experiments.helpers import METHODS, QUADRATIC, compare, runs_with_scores, toy_task
from tests.experiments.tiny_task import make_tiny_task


@pytest.mark.slow
def test_all_methods_start_from_the_same_weights() -> None:
    comparison = compare(METHODS, rule=lu.rules.SGD(lr=0.0))  # The final weights equal the initial ones.
    assert list(comparison.results) == [str(method) for method in METHODS]
    for seed in range(2):
        ends = [torch.cat([p.flatten() for p in runs[seed].model.parameters()]) for runs in comparison.results.values()]
        assert all(torch.equal(end, ends[0]) for end in ends)
        assert len({runs[seed].points[0].score for runs in comparison.results.values()}) == 1
    first, second = ([p for p in run.model.parameters()] for run in comparison.results["SGD()"])
    assert not all(torch.equal(a, b) for a, b in zip(first, second, strict=True))


def test_custom_names_optimizers_and_seeds_are_used() -> None:
    rules = {"a": lu.rules.SGD(lr=0.1), "b": lu.rules.SGD(lr=0.2)}
    comparison = compare({"a": lu.SGD(), "b": lu.SGD()}, rule=rules, seeds=[3, 5])
    assert [run.settings["lr"] for run in comparison.results["b"]] == [0.2, 0.2]
    assert [run.settings["seed"] for run in comparison.results["a"]] == [3, 5]


def test_straggler_applies_only_to_methods_with_that_worker() -> None:
    comparison = compare([lu.SGD(), lu.LayUp(2)], slow={1: 4.0}, seeds=1)
    assert comparison.results["SGD()"][0].settings["slow"] == {}
    assert comparison.results["LayUp()"][0].settings["slow"] == {"1": 4.0}
    assert "stragglers: {1: 4.0}" in comparison.title
    assert "without a straggler: SGD()." in str(comparison.table())


def test_each_method_gets_at_most_one_device_per_replica() -> None:
    comparison = compare([lu.SGD(), lu.SyncSGD(2)], devices=["cpu", "cpu"], seeds=1)
    devices = {name: runs[0].settings["devices"] for name, runs in comparison.results.items()}
    assert devices == {"SGD()": ["cpu"], "SyncSGD()": ["cpu", "cpu"]}
    with pytest.raises(ArgumentError, match=r"cuda:77.*cannot be used on this machine"):
        compare([lu.SGD(), lu.SyncSGD(2)], devices=["cuda:77", "cuda:78"])


@pytest.mark.slow
def test_tuning_selects_the_best_rate_per_method() -> None:
    """With curvature 1, learning rate 1 converges in one step, but it is unstable at staleness 1."""
    grid = (0.25, 1.0, 1.75, 1e30)
    comparison = compare(
        [lu.SGD(), lu.Hogwild(2, weights="stashed")], QUADRATIC, rates=grid, engine=lu.Virtual(jitter=0)
    )
    lrs = {name: {run.settings["lr"] for run in runs} for name, runs in comparison.results.items()}
    assert lrs == {"SGD()": {1.0}, "Hogwild(weights='stashed')": {0.25}}
    scores = comparison.tried["SGD()"]
    assert scores[1.0] == pytest.approx(0, abs=1e-9)
    assert scores[1.0] > scores[0.25] > scores[1e30] == -math.inf
    notes = " ".join(comparison.table().notes)
    assert "best mean test score over all evaluations (grid: 0.25, 1, 1.75, 1e+30; seeds: 100, 101)" in notes
    assert "a wider grid may do better): Hogwild(weights='stashed') (0.25)." in notes
    assert comparison.to_dict()["tried"]["SGD()"]["1e+30"] is None


def test_tuning_score_is_the_mean_over_the_curve() -> None:
    (run,) = runs_with_scores([0.1, 0.5, 0.9])
    assert score_curve(run, accuracy=True) == pytest.approx(0.7)
    assert score_curve(run, accuracy=False) == pytest.approx(-0.7)
    assert score_curve(lu.Diverged("far"), accuracy=True) == 0
    assert best_rate({0.4: 0.5, 0.1: 0.5, 0.2: 0.3}) == 0.1


def test_rates_are_tuned_by_default() -> None:
    comparison = lu.compare(QUADRATIC, [lu.SGD()], samples=8, seeds=1, engine="virtual", batch_size=8, progress=False)
    assert len(comparison.tried["SGD()"]) > 3


def test_diverged_runs_are_reported_and_excluded_from_means() -> None:
    rules = {"stable": lu.rules.SGD(lr=0.05), "unstable": lu.rules.SGD(lr=1e30)}
    comparison = compare({"stable": lu.SGD(), "unstable": lu.SGD()}, rule=rules)
    assert len(comparison.results["stable"]) == 2
    assert comparison.results["unstable"] == []
    text = str(comparison.table())
    assert "unstable: 2 runs diverged, first with seed 0: " in text
    assert [row[0] for row in comparison.table().rows] == ["stable"]
    json.dumps(comparison.to_dict(), allow_nan=False)


@pytest.mark.slow
def test_interrupted_comparison_keeps_finished_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    train = trials.train
    done = []

    def interrupt(*args, **options) -> lu.Result:
        if len(done) == 5:
            raise KeyboardInterrupt
        done.append(1)
        return train(*args, **options)

    monkeypatch.setattr(trials, "train", interrupt)
    into = lu.Comparison("mine", {})
    with pytest.raises(KeyboardInterrupt):
        compare(METHODS[:3], seeds=3, into=into)
    assert {name: len(runs) for name, runs in into.results.items()} == {"SGD()": 2, "SyncSGD()": 2, "Hogwild()": 1}
    assert "over 1 or 2 seeds" in str(into.table())


@pytest.mark.parametrize("engine", ENGINES)
def test_time_to_an_early_target_agrees_with_a_plain_loop(engine: str) -> None:
    task = make_tiny_task()
    options = {"samples": 1600, "batch_size": 8, "seeds": 1, "lr": 0.2, "shuffle": False, "progress": False}
    comparison = lu.compare(task, {"m": lu.SGD()}, target=0.8, engine=engine, **options)

    torch.manual_seed(0)
    model = task.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.2)
    samples = 0
    while task.accuracy(model, task.test.source) < 0.8:
        optimizer.zero_grad()
        task.loss(model, task.train.batch(torch.arange(8) + samples)).backward()
        optimizer.step()
        samples += 8
    assert samples < 160  # The first regular evaluation.
    assert not comparison.has_upper_bound("m")
    assert comparison.to_target("m", "samples") == [pytest.approx(samples, rel=0.2)]
    assert comparison.first_run.samples == 1600


def test_target_changes_neither_the_tuned_rates_nor_the_weights() -> None:
    options = {"samples": 320, "seeds": 1, "rates": [0.1, 0.4], "tuning_seeds": [9], "evaluate_every": None}
    timed, untimed = (compare([lu.LayUp(2)], target=target, **options) for target in (0.9, None))
    assert timed.tried == untimed.tried
    assert len(timed.first_run.points) > len(untimed.first_run.points)
    assert_same(timed.first_run.model, untimed.first_run.model)


@pytest.mark.slow
def test_cache_keeps_early_evaluations_apart_and_serves_any_target(tmp_path) -> None:
    options = {"samples": 320, "seeds": 1, "evaluate_every": None, "cache": tmp_path}
    first = [compare([lu.SGD()], target=target, **options).first_run.points[1].samples for target in (None, 0.5, 0.9)]
    assert first == [32, 8, 8]
    assert len(list(tmp_path.iterdir())) == 2


def test_every_configuration_is_timed_with_the_same_early_evaluations() -> None:
    points = []
    options = {"samples": 640, "seeds": 1, "tuning_seeds": [9], "configurations": 3, "evaluate_every": None}
    compare([lu.SGD()], make_tiny_task(), target=0.95, on_evaluation=lambda point, _: points.append(point), **options)
    starts = [index for index, point in enumerate(points) if point.samples == 0]
    assert [[point.samples for point in points[start : start + 4]] for start in starts] == [[0, 8, 16, 32]] * 4


@pytest.mark.parametrize(
    ("options", "message"), [({"target": 80}, "target=80"), ({"target": 0.01, "configurations": 2}, "untrained")]
)
def test_unusable_target_is_rejected_before_training(options, message: str) -> None:
    def check(point, model):
        assert point.samples == 0

    with pytest.raises(ArgumentError, match=message):
        compare([lu.SGD()], on_evaluation=check, **options)
    with pytest.raises(ArgumentError, match=message):
        lu.sweep(toy_task(), [lu.SGD()], {"only": options}, samples=64, on_evaluation=check, progress=False)
