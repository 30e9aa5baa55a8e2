"""Tests that a comparison frees the replicas and optimizer state of finished runs."""

import gc
import tempfile
import weakref

import pytest
import torch

import minilayup as lu
from minilayup.experiments import offload
from minilayup.weights.replica import Layer
from tests.experiments.helpers import compare, toy_task

RULE = lu.rules.SGD(momentum=0.9)


def test_finished_runs_keep_no_replica(monkeypatch):
    layers = weakref.WeakSet()
    initialize = Layer.__init__

    def initialize_and_record(layer, *args, **kwargs):
        initialize(layer, *args, **kwargs)
        layers.add(layer)

    monkeypatch.setattr(Layer, "__init__", initialize_and_record)
    monkeypatch.setattr(offload, "LARGE_MODEL_BYTES", 0)
    alive = []
    gc.disable()
    try:
        compare([lu.LayUp(2)], rule=RULE, rates=[0.1], tuning_seeds=[9], done=lambda *_: alive.append(len(layers)))
    finally:
        gc.enable()
    assert alive == [0, 0]


@pytest.mark.sampled
@pytest.mark.parametrize("is_writable", [True, False])
def test_run_of_a_comparison_can_be_resumed(is_writable, tmp_path, monkeypatch, recwarn):
    direct = lu.train(toy_task(), lu.LayUp(2), rule=RULE, samples=96, batch_size=8, engine="virtual", progress=False)
    with monkeypatch.context() as patch:
        patch.setattr(tempfile, "tempdir", str(tmp_path if is_writable else tmp_path / "missing"))
        compared = compare([lu.LayUp(2)], rule=RULE, seeds=1).first_run
    assert not list(tmp_path.iterdir())
    assert any("stays in memory" in str(warning.message) for warning in recwarn) != is_writable

    weights = [
        lu.resume(run.save(tmp_path / "run.pt"), task=toy_task(), samples=128, progress=False).model.state_dict()
        for run in (direct, compared)
    ]
    torch.testing.assert_close(*weights, rtol=0, atol=0)


def test_state_has_no_file_name_that_a_killed_process_would_leave(tmp_path, monkeypatch):
    save = torch.save
    visible = []

    def save_and_list(*arguments):
        save(*arguments)
        visible.append(list(tmp_path.iterdir()))

    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(torch, "save", save_and_list)
    compare([lu.SGD()], seeds=1)
    assert visible == [[]]
