"""A GPU's random numbers continue across checkpoints."""

from dataclasses import replace

import pytest
from draws import RecordingLoss, add_generators
from gpus import ONE_GPU, TWO_GPUS, engines, small_task, two_gpus

import minilayup as lu
from minilayup.trainer.checkpoint.file import write

OPTIONS = {"batch_size": 16, "evaluate_every": 48, "devices": ONE_GPU, "progress": False}


@pytest.fixture
def task(tmp_path, monkeypatch):
    add_generators(monkeypatch.setattr)
    return replace(small_task(), loss=RecordingLoss(tmp_path / "draws"))


@engines
@pytest.mark.parametrize("devices", [ONE_GPU, pytest.param(TWO_GPUS[1:], marks=two_gpus)], ids=["same", "other"])
def test_resumed_run_draws_what_an_uninterrupted_run_does(devices, engine, task, tmp_path):
    lu.train(task, lu.SGD(), samples=96, engine=engine, **OPTIONS)
    lu.train(task, lu.SGD(), samples=64, engine=engine, save=tmp_path / "run", save_every=32, **OPTIONS)
    lu.resume(tmp_path / "run", task=task, samples=96, devices=devices, progress=False)
    draws = task.loss.path.read_text().split()
    assert len(set(draws)) == 6
    assert draws[:6] == draws[6:]


def test_checkpoint_without_device_states_does_not_repeat_draws(task, tmp_path):
    state = lu.train(task, lu.SGD(), samples=48, **OPTIONS).state()
    del state["streams"]["devices"]
    write(tmp_path / "run", state)
    lu.resume(tmp_path / "run", task=task, samples=96, progress=False)
    assert len(set(task.loss.path.read_text().split())) == 6


@two_gpus
@engines
def test_each_gpu_draws_its_own_reproducible_numbers(engine, task):
    for seed in (0, 0, 1):
        lu.train(task, lu.SyncSGD(2), samples=32, engine=engine, seed=seed, **{**OPTIONS, "devices": TWO_GPUS})
    draws = task.loss.path.read_text().split()
    assert set(draws[:2]) == set(draws[2:4])
    assert len(set(draws)) == 4
