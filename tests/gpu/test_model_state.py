"""The model state follows its thread between streams, and the model between devices."""

import pytest
import stateful
import torch
from gpus import ONE_GPU, placements
from recipes import BATCH, STEPS, X, Y, loss, make_task, train
from stateful import create_model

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
