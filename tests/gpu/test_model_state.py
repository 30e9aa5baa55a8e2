"""The model state follows its thread between streams, and the model between devices."""

import itertools

import pytest
import stateful
import torch
from gpus import ONE_GPU, TWO_GPUS, placements, two_gpus
from recipes import BATCH, STEPS, X, Y, loss, make_task, mlp, train
from stateful import create_model
from torch import nn
from torch.utils.checkpoint import checkpoint

import minilayup as lu
from minilayup import core

FUNCTIONS = [stateful.attribute, stateful.flag, stateful.window, stateful.growing_buffer, stateful.new_hook]


def create():
    return create_model(*FUNCTIONS)


def assert_state(model, inputs):
    expected = create()
    for x in inputs:
        expected(x)
    device = next(model.parameters()).device
    for layer, plain in zip(model[: len(FUNCTIONS)], expected):
        assert layer.steps == len(inputs)
        assert layer.shift.device == layer.grown.device == device
        torch.testing.assert_close(layer.shift.cpu(), plain.shift)
        torch.testing.assert_close(layer.grown.cpu(), plain.grown)


@placements
@pytest.mark.parametrize("engine", ["threads", "processes"])
def test_state_of_worker_0_survives_checkpoints_and_moves_to_the_cpu(engine, devices, tmp_path):
    task, path = make_task(create), tmp_path / "run.pt"
    options = {"engine": engine, "devices": devices, "save": path, "save_every": 8 * BATCH, "evaluate_every": 4 * BATCH}
    result = train(task, lu.SyncSGD(2), **options)
    assert not result.unscored
    assert_state(result.model, X.split(BATCH)[::2])
    assert_state(lu.resume(path, task=task).model, X.split(BATCH)[::2])


def test_state_of_a_cpu_run_moves_to_the_gpu(tmp_path):
    task, path = make_task(create), tmp_path / "run.pt"
    train(task, samples=STEPS // 2 * BATCH, engine="threads", save=path)
    assert_state(lu.resume(path, task=task, samples=len(X), devices=ONE_GPU, progress=False).model, X.split(BATCH))


def test_forward_thread_takes_its_state_from_stream_to_stream():
    assert_state(train(make_task(create), lu.PDASGD(), engine="threads", devices=ONE_GPU).model, X.split(BATCH))
    batches = zip(X.split(BATCH), Y.split(BATCH))
    assert_state(core.train(create(), loss, batches, core.pd_asgd, devices=ONE_GPU), X.split(BATCH))


def test_remembered_device_follows_the_model(tmp_path):
    def remember(model, batch):
        model.devices = getattr(model, "devices", None) or {"own": batch[0].device, "meta": torch.device("meta")}
        return loss(model, batch) * torch.ones(1, device=model.devices["own"]).sum()

    task, path = make_task(loss=remember), tmp_path / "run.pt"
    for step, devices in enumerate([ONE_GPU, ["cpu"], ONE_GPU], start=1):
        options = {"samples": 2 * step * BATCH, "devices": devices, "save": path, "progress": False}
        result = train(task, engine="threads", **options) if step == 1 else lu.resume(path, task=task, **options)
        assert result.model.devices == {"own": torch.device(devices[0]), "meta": torch.device("meta")}


@two_gpus
def test_each_worker_resumes_with_its_own_device(tmp_path):
    def remember(model, batch):
        model.device = getattr(model, "device", None) or batch[0].device
        assert model.device == batch[0].device
        return loss(model, batch)

    options = {"engine": "threads", "devices": TWO_GPUS, "save": tmp_path / "run.pt", "save_every": 8 * BATCH}
    assert train(make_task(loss=remember), lu.SyncSGD(2), **options).model.device == torch.device(TWO_GPUS[0])


def test_late_checkpointing_of_dropout_on_a_gpu_is_an_error():
    calls = itertools.count()

    def late_loss(model, batch):
        hidden = model[0](batch[0])
        is_late = next(calls) > 5
        hidden = checkpoint(nn.functional.dropout, hidden, use_reentrant=False) if is_late else hidden
        return loss(model[1:], (hidden, batch[1]))

    with pytest.raises(RuntimeError, match="Activation checkpointing"):
        core.train(mlp(), late_loss, zip(X.split(BATCH), Y.split(BATCH)), core.hogwild, workers=2, devices=ONE_GPU)
