"""Every model that a user receives has one storage per tensor, which safetensors and Accelerate need."""

import io
import platform
import subprocess
import sys

import pytest
import torch
from ranks import map_in_threads
from torch import nn

import minilayup as lu
from tests.loops.common import assert_same_weights, make_batches, make_twins, train
from tests.loops.test_layup import make_contexts


def make_tied():
    model = nn.Sequential(nn.Linear(12, 12), nn.BatchNorm1d(12), nn.Linear(12, 12), nn.Linear(12, 5, bias=False))
    model[2].weight = model[0].weight
    return model


def assert_saves_whole(model):
    file = io.BytesIO()
    torch.save(model.state_dict(), file)
    loaded = torch.load(io.BytesIO(file.getvalue()))
    torch.testing.assert_close(loaded, model.state_dict(), rtol=0, atol=0)
    for state in (model.state_dict(), loaded):
        assert all(tensor.untyped_storage().nbytes() == tensor.nbytes for tensor in state.values())
        addresses = {name: tensor.untyped_storage().data_ptr() for name, tensor in state.items()}
        assert addresses.pop("2.weight") == addresses["0.weight"]
        assert len(set(addresses.values())) == len(addresses)


@pytest.mark.sampled
@pytest.mark.parametrize("engine", ["virtual", "processes"])
@pytest.mark.parametrize("method", [lu.SGD(), lu.Hogwild(2), lu.LayUp(2)], ids=str)
def test_results_callbacks_and_resumed_runs(method, engine, tmp_path):
    [data] = make_batches(1, size=64)
    task = lu.Task(make_tied, data, data, lu.tasks.classification_loss)
    models = []
    options = {"on_evaluation": lambda point, model: models.append(model), "progress": False}
    models.append(lu.train(task, method, epochs=1, batch_size=16, engine=engine, save=tmp_path / "a", **options).model)
    models.append(lu.resume(tmp_path / "a", task=task, samples=128, **options).model)
    for model in models:
        assert_saves_whole(model)
    assert not torch.equal(models[0][0].weight, models[-1][0].weight)


@pytest.mark.exhaustive
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="measures glibc's allocator")
@pytest.mark.parametrize("callback", ["None", "lambda point, model: None"])
def test_copy_for_the_user_reuses_the_memory_of_the_gradients(callback):
    script = f"""
from functools import partial
from minilayup.experiments.benchmarks import call_cost
call_cost.train = partial(call_cost.train, on_evaluation={callback})
print(call_cost.measure_here("sgd", *call_cost.SIZES["100 MB"])["memory"])
"""
    assert float(subprocess.check_output([sys.executable, "-c", script])) < 4  # Weights, momentum and one more model.


class AssigningSGD(torch.optim.SGD):
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            parameter.data = parameter.data - 0.1 * parameter.grad


@pytest.mark.parametrize("optimizer", [torch.optim.SGD, AssigningSGD])
@pytest.mark.parametrize(
    "change",
    [
        lambda model: model.state_dict()["0.bias"].add_(1),
        lambda model: model.double().float(),
        lambda model: model.share_memory(),
    ],
    ids=["write", "convert", "share"],
)
def test_inside_layerwise(change, optimizer):
    model, reference = make_twins(make_tied)
    with lu.layerwise(model, optimizer(model.parameters(), lr=0.1), update="block"):
        assert_saves_whole(model)
        change(model)
        train(model, make_batches(2))
        assert_saves_whole(model)
    change(reference)
    train(reference, make_batches(2), optimizer=optimizer(reference.parameters(), lr=0.1))
    assert_same_weights(model, reference)


def test_inside_layup_a_write_through_the_state_dict_reaches_the_peer(monkeypatch):
    models = make_twins(make_tied)
    contexts = make_contexts(monkeypatch, models, lambda rank: {})
    map_in_threads(lambda context: context.__enter__(), contexts)
    try:
        assert_saves_whole(models[0])
        models[0].state_dict()["1.bias"].fill_(2)
    finally:
        map_in_threads(lambda context: context.__exit__(None, None, None), contexts)
    assert models[1][1].bias.tolist() == [1] * 12
