"""Tests of lesson 10's timeline chart. The virtual clock provides traces with known times."""

import pytest

import minilayup as lu
from minilayup.course import timeline
from minilayup.course.measurements import Measurement, Statistics


def measure(method, samples=40, **options):
    engine = lu.Virtual(jitter=0)
    task = lu.tasks.quadratic()
    result = lu.train(task, method, samples=samples, batch_size=1, engine=engine, progress=False, **options)
    statistics = Statistics(1.0, 0.0, 0.0)
    return Measurement(method.name, "2 CPU cores", 1.0, statistics, statistics, is_limited=False, result=result)


def test_chart_shows_that_only_ddp_waits_for_the_straggler():
    chart = timeline.Timeline([measure(method, slow={0: 3.0}) for method in (lu.DDP(2), lu.LayUp(2))])
    assert chart.seconds == pytest.approx(timeline.WINDOW_STEPS * 9)
    busy = [sum(span.end - span.start for span in window[1]) / chart.seconds for window in chart.windows]
    assert busy == pytest.approx([1 / 3, 1])
    assert "worker 1 for 33%" in chart.description
    assert "wall clock" not in chart.caption


def test_chart_accepts_a_run_in_which_a_worker_had_no_batch():
    assert timeline.Timeline([measure(lu.LayUp(2), samples=1)]).png


def test_chart_rejects_runs_without_events():
    with pytest.raises(lu.ArgumentError, match="no run"):
        timeline.Timeline([])
    with pytest.raises(lu.ArgumentError, match="trace=False"):
        timeline.Timeline([measure(lu.LayUp(2), trace=False)])
