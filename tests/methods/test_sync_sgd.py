"""Synchronous SGD with N workers is equivalent to SGD with an N times larger batch."""

import pytest
import torch
from reference import (
    BATCH,
    RULES,
    SEED,
    make_task,
    reference_loop,
)

import minilayup as lu
from minilayup.rules import SGD


@pytest.mark.sampled
@pytest.mark.parametrize(
    "workers, engine, shuffle", [(2, "threads", False), (4, "virtual", True), (4, "threads", True)]
)
@pytest.mark.parametrize("model", ["mlp", "attention", "tied", "frozen", "reused", "lstm"])
def test_sync_sgd_matches_large_batch_at_every_step(model, workers, engine, shuffle):
    task = make_task(model, torch.float64)
    steps = 12
    global_batch = workers * BATCH
    result = lu.train(
        task,
        lu.SyncSGD(workers),
        samples=steps * global_batch,
        batch_size=BATCH,
        rule=RULES["nesterov"].rule,
        engine=engine,
        seed=SEED,
        shuffle=shuffle,
        evaluate_every=global_batch,
        trace=False,
        progress=False,
    )
    losses = []
    for trained in reference_loop(task, RULES["nesterov"].reference, steps, global_batch, shuffle=shuffle):
        with torch.no_grad():
            losses.append(task.loss(trained, task.test.batch(torch.arange(40))).item())
    assert [point.samples for point in result.points] == [global_batch * step for step in range(steps + 1)]
    assert [point.score for point in result.points[1:]] == pytest.approx(losses, rel=1e-9)
    assert all(point.drift == 0 for point in result.points)  # The replicas stay identical.
    actual = result.model.state_dict()
    for name, expected in trained.state_dict().items():
        torch.testing.assert_close(actual[name], expected, rtol=1e-9, atol=1e-12, msg=lambda m, n=name: f"{n}: {m}")


def test_weight_decay_skips_parameter_unused_by_all_workers():
    task = make_task("unused")
    result = lu.train(
        task,
        lu.SyncSGD(2),
        samples=20 * BATCH,
        batch_size=BATCH,
        rule=SGD(0.1, weight_decay=0.1),
        seed=SEED,
        progress=False,
    )
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(SEED)
        start = task.model().state_dict()
    actual = result.model.state_dict()
    assert torch.equal(actual["never.weight"], start["never.weight"])
    assert not torch.equal(actual["some.weight"], start["some.weight"])
