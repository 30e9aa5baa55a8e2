"""Properties that the baselines share: reduction to SGD, engine support and argument validation."""

from dataclasses import replace

import fault_task
import pytest
import torch
from quadratic import BATCH, LR, make_task, train
from ranks import environment, free_port, outcome

import minilayup as lu
from minilayup.methods import BY_NAME

REDUCE_TO_SGD = [
    lu.LocalSGD(2, steps=3),
    lu.GoSGD(2, probability=0.5),
    lu.ADPSGD(2),
    lu.SGP(2),
    lu.SGP(2, late=2),
    lu.LAPSGD(2, 2),
    lu.LPPSGD(2, 1),
]
BASELINES = [*REDUCE_TO_SGD, lu.SlowMo(2, steps=6), lu.DiLoCo(2, steps=10), lu.StreamingDiLoCo(2), lu.CO2(2, steps=5)]


@pytest.mark.sampled
@pytest.mark.parametrize("method", REDUCE_TO_SGD, ids=str)
def test_single_worker_matches_sgd(method):
    rule = lu.rules.SGD(LR, momentum=0.9, weight_decay=0.1, nesterov=True)
    single_worker = replace(method, workers=1)
    if isinstance(method, lu.LAPSGD):
        single_worker = replace(single_worker, trainers=1)
    assert torch.equal(train(single_worker, rule=rule).weights, train(lu.SGD(), rule=rule).weights)


@pytest.mark.sampled
@pytest.mark.parametrize("engine", ["threads", pytest.param("processes", marks=pytest.mark.slow)])
@pytest.mark.parametrize("method", BASELINES, ids=str)
def test_baseline_trains_on_real_engines(method, engine):
    samples = 201 * BATCH  # An odd batch count leaves the last round incomplete.
    result = lu.train(
        make_task(),
        method,
        samples=samples,
        batch_size=BATCH,
        rule=lu.rules.SGD(LR),
        engine=engine,
        evaluate_every=samples // 2,
        progress=False,
    )

    assert samples <= result.samples < samples + method.workers * BATCH
    assert result.updates == result.samples // BATCH
    assert sum(result.staleness().values()) == 3 * result.updates  # Each batch updates each of the 3 layers once.
    assert all(sum(column) == pytest.approx(1) for column in zip(*result.masses))
    assert result.score < result.points[0].score


@pytest.mark.ci_cases("streaming-diloco", "sgp")
@pytest.mark.slow
@pytest.mark.parametrize("name", ["local-sgd", "streaming-diloco", "co2", "sgp"])
def test_multi_rank_run_matches_single_process(name):
    reports = outcome(2, name, "samples=800", "shuffle=false")
    torch.manual_seed(0)
    expected = lu.train(
        fault_task.task(), BY_NAME[name](2), samples=800, batch_size=8, shuffle=False, engine="virtual", progress=False
    )
    weights = torch.cat([p.detach().flatten() for p in expected.model.parameters()])
    for report in reports:
        assert (report["samples"], report["updates"]) == (expected.samples, expected.updates) == (800, 100), report
        torch.testing.assert_close(torch.tensor(report["head"]), weights[:200], rtol=0, atol=1e-5)


@pytest.mark.parametrize(
    "method, options, pattern",
    [
        (lu.LocalSGD, dict(steps=0), "steps=0"),
        (lu.GoSGD, dict(probability=1.5), "probability=1.5"),
        (lu.SlowMo, dict(beta=1.0), "beta=1.0"),
        (lu.StreamingDiLoCo, dict(steps=5), "steps=5 is not a multiple of fragments=2"),
        (lu.StreamingDiLoCo, dict(delay=10), "delay=10.*every 10 steps"),
        (lu.ADPSGD, dict(topology="rign"), "'rign'.*'ring'"),
        (lu.CO2, dict(phi=0), "phi=0"),
        (lu.LPPSGD, dict(full_until=-1), "full_until=-1"),
    ],
)
def test_invalid_arguments_are_rejected(method, options, pattern):
    with pytest.raises(lu.ArgumentError, match=pattern):
        method(**options)


def test_lapsgd_rejects_torchrun(monkeypatch):
    for name, value in environment(0, 2, free_port()).items():
        monkeypatch.setenv(name, value)
    with pytest.raises(lu.ArgumentError, match=r"LAPSGD.*memory"):
        lu.train(make_task(), lu.LAPSGD(2), samples=800, batch_size=8, engine="torchrun")
