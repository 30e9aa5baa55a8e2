"""What all baselines have in common: one worker is SGD, where nothing else is left; every engine runs them."""

import re

import pytest
import torch
from quadratic import BATCH, LR, task, trained
from ranks import environment, free_port, outcome

import minilayup as lu
from minilayup.methods import BY_NAME

SGD_ALONE = [
    lu.LocalSGD(2, steps=3),
    lu.GoSGD(2, probability=0.5),
    lu.ADPSGD(2),
    lu.SGP(2),
    lu.SGP(2, late=2),
    lu.LAPSGD(2, 2),
    lu.LPPSGD(2, 1),
]
ALL = [*SGD_ALONE, lu.SlowMo(2, steps=6), lu.DiLoCo(2, steps=10), lu.StreamingDiLoCo(2), lu.CO2(2, steps=5)]


@pytest.mark.parametrize("method", SGD_ALONE, ids=str)
def test_one_worker_is_sgd(method):
    rule = lu.rules.SGD(LR, momentum=0.9, weight_decay=0.1, nesterov=True)
    alone = type(method)(**{**vars(method), "workers": 1, **({"trainers": 1} if hasattr(method, "trainers") else {})})
    assert torch.equal(trained(alone, rule=rule)[0], trained(lu.SGD(), rule=rule)[0])


@pytest.mark.parametrize("engine", ["threads", "processes"])
@pytest.mark.parametrize("method", ALL, ids=str)
def test_on_threads_and_in_processes(method, engine):
    samples = 401 * BATCH
    run = lu.train(task(), method, samples=samples, batch_size=BATCH, rule=lu.rules.SGD(LR), engine=engine,
                   evaluate_every=samples // 2, progress=False)  # fmt: skip
    assert samples <= run.samples < samples + method.workers * BATCH and run.updates == run.samples // BATCH
    assert sum(run.staleness().values()) == 3 * run.updates  # each batch has written each layer once
    assert all(sum(column) == pytest.approx(1) for column in zip(*run.masses))
    assert run.score < run.points[0].score


@pytest.mark.parametrize("name", ["local-sgd", "streaming-diloco", "co2", "sgp"])
def test_over_ranks_they_give_the_numbers_of_one_process(name):
    from fault_task import task

    told = outcome(2, name, "samples=800", "shuffle=false")
    torch.manual_seed(0)
    one = lu.train(task(), BY_NAME[name](2), samples=800, batch_size=8, shuffle=False, engine="virtual", progress=False)
    weights = torch.cat([p.detach().flatten() for p in one.model.parameters()])
    for said in told:
        assert (said["samples"], said["updates"]) == (one.samples, one.updates) == (800, 100), said
        torch.testing.assert_close(torch.tensor(said["head"]), weights[:200], rtol=0, atol=1e-5)


@pytest.mark.parametrize(
    "method, options, said",
    [
        (lu.LocalSGD, dict(steps=0), "steps=0 is not allowed"),
        (lu.GoSGD, dict(probability=1.5), "probability=1.5 is not allowed"),
        (lu.SlowMo, dict(beta=1.0), "beta=1.0 is not allowed"),
        (lu.StreamingDiLoCo, dict(steps=5), "steps=5 is not a multiple of fragments=2"),
        (lu.StreamingDiLoCo, dict(delay=10), "a turn has 10 steps, give fewer"),
        (lu.ADPSGD, dict(topology="rign"), "Did you mean 'ring'?"),
        (lu.CO2, dict(phi=0), "phi=0 is not allowed"),
        (lu.LPPSGD, dict(full_until=-1), "full_until=-1 is not allowed"),
    ],
)
def test_what_cannot_work_is_refused(method, options, said):
    with pytest.raises(lu.ArgumentError, match=re.escape(said)):
        method(**options)


def test_lapsgd_over_ranks_is_refused(monkeypatch):
    for name, value in environment(0, 2, free_port()).items():
        monkeypatch.setenv(name, value)
    with pytest.raises(lu.ArgumentError, match="in common memory, which ranks do not have"):
        lu.train(task(), lu.LAPSGD(2), samples=800, batch_size=8, engine="torchrun")
