"""Stopping conditions: samples, seconds and a target score."""

import math

import pytest
from common import (
    METHODS,
    no_leaked_threads,  # noqa: F401
    tiny_task,
)

import minilayup as lu

ROUND_BASED = (lu.SyncSGD, lu.CO2, lu.SGP)  # In each step, either every worker gets a batch or none does.


@pytest.mark.sampled
@pytest.mark.parametrize("engine", ["threads", lu.Virtual(), lu.Virtual(jitter=0)])
@pytest.mark.parametrize("method", METHODS, ids=str)
def test_sample_budget_is_rounded_up_to_whole_batches(method, engine):
    result = lu.train(
        tiny_task(), method, samples=1009, batch_size=16, engine=engine, evaluate_every=400, progress=False
    )
    batches_per_step = method.workers if isinstance(method, ROUND_BASED) else 1
    batches = math.ceil(1009 / (16 * batches_per_step)) * batches_per_step
    assert result.samples == 16 * batches
    assert result.updates == (batches // batches_per_step if method.identical else batches)
    writes = sum(result.trace.staleness().values())
    assert writes == batches * len(result.trace.layers)


@pytest.mark.sampled
@pytest.mark.parametrize("engine", [lu.Virtual(), "threads"])
@pytest.mark.parametrize("method", METHODS, ids=str)
def test_run_stops_at_time_limit_or_target(method, engine):
    seconds = 0.05 if engine == "threads" else 30.0
    result = lu.train(tiny_task(), method, seconds=seconds, batch_size=16, engine=engine, progress=False)
    assert result.seconds >= seconds
    result = lu.train(
        tiny_task(), method, target=0.7, samples=10**6, batch_size=16, engine=engine, evaluate_every=320, progress=False
    )
    assert result.evaluated == "on the fly"
    assert max(point.score for point in result.points) >= 0.7
    assert result.samples < 10**6
