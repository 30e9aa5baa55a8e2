"""What a run leaves: numbers, words, curves and JSON."""

import json
import math
from dataclasses import replace
from functools import partial
from pathlib import Path

import matplotlib
import pytest
import torch

import minilayup as lu
from minilayup.errors import ArgumentError
from minilayup.models import mlp
from minilayup.runtime.results.result import finite, machine

matplotlib.use("Agg")


def task(accuracy: bool = True, name: str = "toy") -> lu.Task:
    random = torch.Generator().manual_seed(0)
    x, y = torch.randn(64, 4, generator=random), torch.arange(64) % 3
    measure = lu.tasks.classification_accuracy if accuracy else None
    model = partial(mlp, width=4, hidden=1, inputs=4, classes=3)
    return lu.Task(model, (x, y), (x, y), lu.tasks.classification_loss, measure, name)


def train(method: lu.Method, given: lu.Task | None = None, **options) -> lu.Result:
    defaults = {"engine": "virtual", "samples": 96, "batch_size": 8, "progress": False}
    return lu.train(given or task(), method, **{**defaults, **options})


def with_scores(*scores: float, metric: str = "accuracy") -> lu.Result:
    """A result whose curve is known: 100 samples, 10 updates and 2 seconds between points."""
    result = train(lu.SGD())
    points = [lu.Point(100 * k, 10 * k, 2.0 * k, 0.0, score, score, 0.0, (0.0,)) for k, score in enumerate(scores)]
    return replace(result, points=points, metric=metric)


def test_every_point_after_the_first_has_a_training_loss() -> None:
    result = train(lu.LayUp(2), evaluate_every=8)  # on the virtual clock both workers finish their batches together
    assert len(result.points) == 13 and math.isnan(result.points[0].loss)
    assert all(point.loss > 0 for point in result.points[1:])


# -- one run -----------------------------------------------------------------------------------------------------------
def test_to_target_interpolates() -> None:
    result = with_scores(0.1, 0.5, 0.4, 0.8)
    assert result.to_target(0.3, "samples") == pytest.approx(50)
    assert result.to_target(0.3, "updates") == pytest.approx(5)
    assert result.to_target(0.3) == pytest.approx(1.0)
    assert result.to_target(0.5, "samples") == 100  # exactly at a point
    assert result.to_target(0.6, "samples") == pytest.approx(250)  # the first time, after a dip
    assert result.to_target(0.05, "samples") == 0  # from the start
    assert result.to_target(0.81) == math.inf


def test_to_target_of_a_loss_goes_down() -> None:
    result = with_scores(2.0, 1.0, 1.0, 0.5, metric="loss")
    assert result.to_target(1.5, "samples") == pytest.approx(50)
    assert result.to_target(0.75, "samples") == pytest.approx(250)
    assert result.to_target(0.1) == math.inf


def test_unknown_axes_are_refused() -> None:
    result = train(lu.SGD())
    for call in (partial(result.to_target, 0.5), result.curve, result.plot):
        with pytest.raises(ArgumentError, match=r"x='sample' is not known. Did you mean 'samples'"):
            call("sample")


def test_summary_says_what_each_number_is() -> None:
    text = train(lu.LayUp(2)).summary()
    for phrase in ("LayUp() on toy: test accuracy", "% (mean model) after 96 samples", "virtual s", "samples/virtual s",
                   "2 threads, 12 updates; evaluated afterwards", "worker 0 alone", "drift", "MB put",
                   "staleness: mean"):  # fmt: skip
        assert phrase in text
    text = train(lu.SGD(), task(accuracy=False), trace=False, engine="threads").summary()
    assert "test loss" in text and "1 thread," in text and "virtual" not in text
    assert "%" not in text and "staleness" not in text and "drift" not in text
    lossy = train(lu.LayUp(2, probability=1.0), link=lu.Link(latency=0.1, loss=1.0)).summary()
    assert "24 messages lost, 0 puts skipped" in lossy


def test_counts_add_up() -> None:
    result = train(lu.SyncSGD(2))
    assert (result.samples, result.updates, result.threads, result.workers) == (96, 6, 2, 2)
    assert [point.samples for point in result.points] == sorted({point.samples for point in result.points})
    assert result.points[0].samples == 0 and result.points[-1].samples == 96
    assert result.score == result.points[-1].score
    assert result.samples_per_second == pytest.approx(96 / result.seconds)


@pytest.mark.parametrize(("x", "label"), [("samples", "samples"), ("seconds", "seconds (virtual s)")])
def test_plot_labels_its_axes(x: str, label: str) -> None:
    from matplotlib import pyplot as plt

    result = train(lu.SGD())
    axes = result.plot(x)
    assert (axes.get_xlabel(), axes.get_ylabel()) == (label, "test accuracy")
    assert len(axes.lines[0].get_xdata()) == len(result.points)
    assert result.plot(x, axes) is axes and len(axes.lines) == 2
    plt.close("all")


@pytest.mark.parametrize("method", [lu.SGD(), lu.LayUp(2)], ids=str)
def test_saved_json_is_strict_and_complete(method: lu.Method, tmp_path: Path) -> None:
    result = train(method, slow={0: 2.0}, link=lu.Link(latency=0.1))
    text = result.to_json(tmp_path / "result.json").read_text(encoding="utf-8")
    saved = json.loads(text, parse_constant=pytest.fail)  # no bare NaN or Infinity
    assert saved["points"][0]["loss"] is None  # nothing was trained before the first point
    assert saved["points"][-1]["score"] == result.score
    assert saved["settings"]["slow"] == {"0": 2.0} and saved["settings"]["seed"] == 0
    assert saved["settings"]["machine"] == machine() and {"torch", "python", "cores"} <= machine().keys()
    assert sum(saved["staleness"].values()) == len(result.trace.events("write"))
    assert "model" not in saved and "events" not in saved["trace"]


@pytest.mark.parametrize("options", [{}, {"trace": False}, {"slow": {1: 3.0}, "link": lu.Link(latency=0.1)}], ids=str)
def test_a_result_from_its_json_says_the_same(options) -> None:
    result = train(lu.LayUp(2), **options)
    kept = lu.Result.from_dict(json.loads(json.dumps(result.to_dict(), allow_nan=False)))
    assert kept.to_dict() == result.to_dict()
    assert kept.summary() == result.summary() and kept.curve("seconds") == result.curve("seconds")
    assert math.isnan(kept.points[0].loss) and kept.trace.staleness(0) == result.trace.staleness(0)
    for use in (lambda: list(kept.model.parameters()), lambda: kept.model(torch.ones(1, 4)), kept.model.state_dict):
        with pytest.raises(ArgumentError, match="read from a file, which has no weights"):
            use()


def test_finite() -> None:
    given = {"a": math.nan, "b": [1.5, math.inf, (-math.inf, "NaN")], "c": {1: True}}
    assert finite(given) == {"a": None, "b": [1.5, None, [None, "NaN"]], "c": {1: True}}
