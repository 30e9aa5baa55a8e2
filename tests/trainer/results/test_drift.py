"""The time average of drift."""

import pytest

import minilayup as lu
from minilayup.trainer.results.drift import DriftMeter
from tests.experiments.tiny_task import make_tiny_task

OPTIONS = {"samples": 2048, "batch_size": 4, "lr": 0.01, "engine": lu.Virtual(jitter=0), "progress": False}


@pytest.mark.parametrize("period", [3, 6, 24])
def test_meter_averages_a_sawtooth_whatever_its_period(period):
    now = 0.0
    meter = DriftMeter(lambda: now % period / period, interval=1.5)
    while now < 480:
        meter.on_advance(now + 0.01)
        now += 0.01
    assert meter.mean == pytest.approx(0.5, abs=0.06)


@pytest.mark.slow
def test_mean_drift_does_not_depend_on_the_evaluations():
    per_round = 4 * 4 * 8
    runs = [
        lu.train(make_tiny_task(), lu.LocalSGD(4, steps=8), evaluate_every=every, **OPTIONS)
        for every in (16, per_round, 10**9)
    ]
    dense, at_peaks, never = runs
    assert dense.mean_drift == at_peaks.mean_drift == never.mean_drift
    assert [point.drift for point in never.points] == [0, 0]

    dense.sampled_drift = None  # One evaluation per step is enough to interpolate.
    assert never.mean_drift == pytest.approx(dense.mean_drift, rel=0.3)


@pytest.mark.sampled
@pytest.mark.parametrize("trace", [True, False])
def test_table_and_csv_report_the_time_average(trace):
    found = lu.compare(make_tiny_task(), [lu.LocalSGD(4, steps=8)], seeds=1, trace=trace, **OPTIONS)
    table = found.table()
    assert found.first_run.points[-1].drift == 0 < found.first_run.mean_drift == found.rows()[0]["drift"]
    assert table.rows[0][table.columns.index("drift")] == f"{found.first_run.mean_drift:.1e}"
