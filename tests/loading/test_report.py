"""A result says if loading limited it. A fake clock advances only while a batch is loaded or trained."""

import types
from dataclasses import replace

import pytest
from loading_cases import train
from torch.utils.data import DataLoader

import minilayup as lu
from minilayup.loading.prefetcher import Prefetcher
from minilayup.runtime.scheduling import clocks
from tests.loading.test_datasets import MODEL, Pairs, X, Y, loss
from tests.loading.test_guarantees import check


def run(monkeypatch, loading_seconds, num_workers=0, **options):
    """Train with steps that take one second."""
    now = 0.0

    def taking(seconds, function):
        def timed(*arguments):
            nonlocal now
            now += seconds
            return function(*arguments)

        return timed

    with monkeypatch.context() as patch:
        patch.setattr(clocks, "time", types.SimpleNamespace(perf_counter=lambda: now))
        patch.setattr(Prefetcher, "take", taking(loading_seconds, Prefetcher.take))
        patch.setattr(Pairs, "__getitem__", taking(loading_seconds / 4, Pairs.__getitem__))
        task = lu.Task(MODEL, DataLoader(Pairs(), 4, num_workers=num_workers), (X, Y), taking(1.0, loss))
        return lu.train(task, lu.SGD(), epochs=1, progress=False, **options)


@pytest.mark.parametrize("num_workers", [0, 1])
@pytest.mark.parametrize("seconds, fraction", [(3.0, 0.75), (0.25, 0.2)])
def test_summary_says_if_workers_waited_much(seconds, fraction, num_workers, monkeypatch):
    result = run(monkeypatch, seconds, num_workers)
    assert result.loading == pytest.approx(fraction)
    assert ("waited for data 75% of the time" in result.summary()) == (fraction == 0.75)
    assert lu.Result.from_dict(result.to_dict()).loading == result.loading


def test_waiting_time_spans_checkpoints(monkeypatch, tmp_path):
    assert run(monkeypatch, 3.0, save=tmp_path / "run.pt", save_every=16).loading == pytest.approx(0.75)


def test_comparison_names_the_methods_that_loading_limited(monkeypatch):
    slow = run(monkeypatch, 3.0)
    fast = replace(slow, loading=0.1)
    limited = lu.Comparison("title", {"A": [slow], "B": [fast]})
    for text in (repr(limited), limited._repr_html_(), " ".join(limited.table().notes)):
        assert text.count("waiting for data: 75% in A)") == 1
    assert "waiting for data" not in repr(lu.Comparison("title", {"A": [fast], "B": [fast]}))


@pytest.mark.parametrize(
    "engine", ["virtual", *(pytest.param(name, marks=pytest.mark.slow) for name in ("processes", "torchrun"))]
)
def test_real_engines_measure_the_wait(engine, tmp_path):
    reports = train(engine, "SyncSGD", {"log": tmp_path / "log"})
    assert {report["loading"] for report in reports} == {check(reports)["loading"]}
    assert reports[0]["loading"] == 0 if engine == "virtual" else 0 < reports[0]["loading"] < 1
