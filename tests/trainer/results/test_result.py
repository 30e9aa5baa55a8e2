"""The `Result` class: counters, summary, learning curve and JSON export."""

import gc
import json
import math
import re
import weakref
from dataclasses import replace
from functools import partial
from pathlib import Path

import matplotlib
import pytest
import torch
from common import warns_if

import minilayup as lu
from minilayup.display.json_output import machine_info
from minilayup.errors import ArgumentError
from tests.trainer.results.helpers import train

matplotlib.use("Agg")


def make_result(*scores: float, metric: str = "accuracy") -> lu.Result:
    """Return a result with the given scores, spaced 100 samples, 10 updates and 2 seconds apart."""
    result = train(lu.SGD())
    points = [
        replace(result.points[0], samples=100 * k, updates=10 * k, seconds=2.0 * k, score=score)
        for k, score in enumerate(scores)
    ]
    return replace(result, points=points, metric=metric)


def test_every_point_after_the_first_has_a_training_loss() -> None:
    result = train(lu.LayUp(2), evaluate_every=8)  # Both workers finish their batches at nearly the same time.
    assert len(result.points) == 13
    assert math.isnan(result.points[0].loss)
    assert all(point.loss > 0 for point in result.points[1:])


def test_to_target_interpolates() -> None:
    result = make_result(0.1, 0.5, 0.4, 0.8)
    assert result.to_target(0.6, "updates") == pytest.approx(25)
    assert result.to_target(0.6) == pytest.approx(5.0)
    assert result.to_target(0.5, "samples") == 100  # Exactly at an evaluation.
    assert result.to_target(0.6, "samples") == pytest.approx(250)  # First reached after a dip.
    assert result.to_target(0.05, "samples") == 0  # Reached before training.
    assert result.to_target(0.81) == math.inf


@pytest.mark.parametrize("untrained", [0.0, 0.29])
def test_target_met_at_the_first_evaluation_gives_an_upper_bound(untrained: float) -> None:
    result = make_result(untrained, 0.5, 0.4, 0.8, 0.9)
    assert [result.to_target(0.3, axis) for axis in ("samples", "updates", "seconds")] == [100, 10, 2]
    assert [result.is_upper_bound(target) for target in (0.0, 0.3, 0.45, 0.6, 1.0)] == [True, True, True, False, False]
    assert not result.is_upper_bound(0.45, hold=2)


def test_evaluation_before_any_weight_has_changed_gives_an_upper_bound() -> None:
    warm_up = partial(torch.optim.lr_scheduler.LambdaLR, lr_lambda=lambda step: min(1, step))
    result = train(lu.SGD(), has_accuracy=False, scheduler=warm_up, scheduler_every="step", evaluate_every=[8, 96])
    untrained, unchanged, trained = (point.score for point in result.points)
    assert untrained == unchanged > trained
    target = (untrained + trained) / 2
    assert (result.to_target(target, "samples"), result.is_upper_bound(target)) == (96, True)


def test_untrained_score_that_returns_by_chance_is_interpolated() -> None:
    assert make_result(0.2, 0.3, 0.2, 0.6).to_target(0.4, "samples") == pytest.approx(250)


def test_to_target_treats_lower_loss_as_better() -> None:
    result = make_result(2.0, 1.0, 1.0, 0.5, metric="loss")
    assert result.to_target(0.75, "samples") == pytest.approx(250)
    assert result.to_target(0.1) == math.inf


def test_unknown_axis_is_rejected() -> None:
    result = train(lu.SGD())
    for call in (partial(result.to_target, 0.5), result.curve, result.plot):
        with pytest.raises(ArgumentError, match=r"x='sample'.*'samples'"):
            call("sample")


def test_summary_labels_each_number() -> None:
    summary = train(lu.LayUp(2)).summary()
    assert "LayUp() on toy: test accuracy" in summary
    assert re.search(r"%, loss [\d.]+ \(averaged model\) after 96 samples", summary)
    assert "samples/virtual s" in summary
    assert "2 threads, 12 updates" in summary
    assert "worker 0 accuracy" in summary
    assert "drift" in summary
    assert "MB sent" in summary
    assert "staleness: mean" in summary


def test_summary_omits_metrics_that_do_not_apply() -> None:
    summary = train(lu.SGD(), has_accuracy=False, trace=False, engine="threads").summary()
    assert "test loss" in summary
    assert "1 thread," in summary
    for text in ("virtual", "%", "staleness", "drift"):
        assert text not in summary


def test_summary_reports_lost_messages() -> None:
    with pytest.warns(UserWarning, match="can never be averaged"):
        result = train(lu.LayUp(2, probability=1.0), link=lu.Link(latency=0.1, loss=1.0))
    assert "24 messages lost, 0 sends skipped" in result.summary()


def test_counters_are_consistent() -> None:
    result = train(lu.SyncSGD(2))
    assert (result.samples, result.updates, result.threads, result.workers) == (96, 6, 2, 2)
    assert [point.samples for point in result.points] == sorted({point.samples for point in result.points})
    assert result.points[0].samples == 0
    assert result.points[-1].samples == 96
    assert result.score == result.points[-1].score
    assert result.samples_per_second == pytest.approx(96 / result.seconds)


@pytest.mark.parametrize(("x", "label"), [("samples", "samples"), ("seconds", "seconds (virtual s)")])
def test_plot_labels_its_axes(x: str, label: str) -> None:
    from matplotlib import pyplot as plt

    result = train(lu.SGD())
    axes = result.plot(x)
    assert (axes.get_xlabel(), axes.get_ylabel()) == (label, "test accuracy")
    assert len(axes.lines[0].get_xdata()) == len(result.points)
    assert result.plot(x, axes) is axes
    assert len(axes.lines) == 2
    plt.close("all")


@pytest.mark.parametrize("method", [lu.SGD(), lu.LayUp(2)], ids=str)
def test_saved_json_is_strict_and_complete(method: lu.Method, tmp_path: Path) -> None:
    with warns_if(method.workers == 1, "link= had no effect"):
        result = train(method, slow={0: 2.0}, link=lu.Link(latency=0.1))
    text = result.to_json(tmp_path / "result.json").read_text(encoding="utf-8")
    saved = json.loads(text, parse_constant=pytest.fail)  # Fail on a bare NaN or Infinity.

    assert saved["points"][0]["loss"] is None  # The first evaluation precedes training.
    assert saved["points"][-1]["score"] == result.score
    assert saved["settings"]["slow"] == {"0": 2.0}
    assert saved["settings"]["seed"] == 0
    assert saved["settings"]["machine"] == machine_info()
    assert {"torch", "python", "cores"} <= machine_info().keys()
    assert sum(saved["staleness"].values()) == len(result.trace.events("write"))
    assert "model" not in saved
    assert "events" not in saved["trace"]


@pytest.mark.parametrize("options", [{}, {"trace": False}, {"slow": {1: 3.0}, "link": lu.Link(latency=0.1)}], ids=str)
def test_json_round_trip_preserves_result(options) -> None:
    result = train(lu.LayUp(2), **options)
    restored = lu.Result.from_dict(json.loads(json.dumps(result.to_dict(), allow_nan=False)))
    assert restored.to_dict() == result.to_dict()
    assert restored.summary() == result.summary()
    assert restored.curve("seconds") == result.curve("seconds")
    assert math.isnan(restored.points[0].loss)
    assert restored.trace.staleness(0) == result.trace.staleness(0)
    for use in (
        lambda: list(restored.model.parameters()),
        lambda: restored.model(torch.ones(1, 4)),
        restored.model.state_dict,
    ):
        with pytest.raises(ArgumentError, match="no weights"):
            use()


@pytest.mark.parametrize("batch_size", [7, 10, 30])
def test_accuracy_equal_to_the_target_meets_it(batch_size):
    """The float32 means of the batches add up to slightly more or less than the true accuracy."""
    for target in (0.65, 0.7, 0.75, 0.9):
        is_right = (torch.arange(100) < round(100 * target)).float().unsqueeze(1)
        task = lu.Task(
            lambda: torch.nn.Linear(1, 1),
            (is_right,),
            (is_right,),
            lambda model, batch: model(batch[0]).mean(),
            lambda model, batch: batch[0].mean(),
        )
        result = lu.train(task, lu.SGD(), samples=60, target=target, batch_size=batch_size, progress=False)
        assert (result.samples, result.to_target(target, "samples")) == (0, 0)
        assert result.to_target(target + 1e-4) == float("inf")


def test_result_does_not_keep_the_watch_callback():
    def watch(handle):
        pass

    reference = weakref.ref(watch)
    result = train(lu.LayUp(2), watch=watch)
    del watch
    gc.collect()
    assert result.state is not None
    assert reference() is None
