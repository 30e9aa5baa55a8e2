"""Synchronous SGD with backup workers."""

import pytest
import torch

import minilayup as lu
from tests.experiments.tiny_task import make_tiny_task


def train(method, **options):
    options = {"batch_size": 4, "engine": lu.Virtual(jitter=0), "evaluate_every": 10**9, "progress": False, **options}
    return lu.train(make_tiny_task(), method, **options)


@pytest.mark.parametrize("options", [{}, {"max_grad_norm": 0.1}, {"autocast": "float16"}])
def test_without_backup_workers_it_is_synchronous_sgd(options):
    options = {"samples": 120, "rule": lu.rules.SGD(0.1, momentum=0.9), **options}
    backup, sync = train(lu.BackupSGD(3, backup=0), **options), train(lu.SyncSGD(3), **options)
    torch.testing.assert_close(backup.model.state_dict(), sync.model.state_dict())
    assert (backup.seconds, backup.updates, backup.samples) == (sync.seconds, sync.updates, sync.samples)


def test_steps_do_not_wait_for_the_straggler_and_drop_its_gradients():
    result = train(lu.BackupSGD(4), seconds=29, slow={3: 3.5})
    assert result.updates == 10
    assert result.samples == 4 * (3 * 10 + 3)
    assert result.trace.max_staleness() == 0
    assert all(event.worker != 3 for event in result.trace.events() if event.kind == "write")


def test_each_step_is_charged_one_all_reduce():
    result = train(lu.BackupSGD(4), seconds=44, slow={3: 100.0}, link=lu.Link(latency=1))
    assert result.updates == 5  # A step takes 3 + 6 seconds.


@pytest.mark.parametrize("engine", ["threads", pytest.param("processes", marks=pytest.mark.slow)])
def test_concurrent_workers_never_apply_a_stale_gradient(engine):
    result = train(lu.BackupSGD(3), samples=240, engine=engine)
    assert result.samples == 240
    assert 0 < result.updates <= 30
    assert result.trace.max_staleness() == 0


def test_one_worker_must_remain():
    with pytest.raises(lu.ArgumentError, match="Use at most 1"):
        lu.BackupSGD(2, backup=2)
