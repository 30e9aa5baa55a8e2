"""Trainable weights with a mask of -inf train as in PyTorch, or are rejected before training."""

import math

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import minilayup as lu
from minilayup.methods import BY_NAME
from tests.optimizers.copying_optimizers import MasterSGD

X = torch.randn(256, 8, generator=torch.Generator().manual_seed(0))
Y = X[:, :4].argmax(1)
OPTIONS = {"batch_size": 16, "lr": 0.1, "shuffle": False, "progress": False}
SUBTRACTING = "layup gosgd slowmo diloco streaming-diloco ad-psgd sgp co2 lapsgd lppsgd".split()


def make_model():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 6))
    model[-1].bias.data[4:] = -math.inf
    return model


def make_task():
    return lu.Task(make_model(), (X, Y), (X, Y), lu.tasks.classification_loss)


def train_plain(batch_size):
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for x, y in zip(X.split(batch_size), Y.split(batch_size)):
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        optimizer.step()
    return model.state_dict()


def train_with_checkpoint(method, engine, path, optimizer=torch.optim.SGD):
    lu.train(make_task(), method, engine=engine, samples=128, optimizer=optimizer, save=path, **OPTIONS)
    result = lu.resume(path, task=make_task(), samples=256, optimizer=optimizer, progress=False)
    assert all(math.isfinite(point.score) and math.isfinite(point.drift) for point in result.points)
    return result.model.state_dict()


@pytest.mark.parametrize("optimizer", [torch.optim.SGD, MasterSGD])
def test_one_worker_matches_torch_bitwise(optimizer, tmp_path):
    actual = train_with_checkpoint(lu.LayUp(1), "threads", tmp_path / "run.pt", optimizer)
    torch.testing.assert_close(actual, train_plain(16), rtol=0, atol=0)


@pytest.mark.sampled
@pytest.mark.parametrize("engine", ["virtual", "threads", "processes", "torchrun"])
@pytest.mark.parametrize("method", [lu.SyncSGD(2), lu.LocalSGD(2, 1)], ids=str)
def test_two_workers_match_one_large_batch(method, engine, tmp_path):
    arguments = method, engine, tmp_path / "run.pt"
    is_launched = engine == "torchrun"
    actual = lu.launch(train_with_checkpoint, 2, *arguments)[0] if is_launched else train_with_checkpoint(*arguments)
    torch.testing.assert_close(actual, train_plain(32))


@pytest.mark.sampled
@pytest.mark.parametrize("name", [name for name in BY_NAME if name not in SUBTRACTING])
def test_other_methods_keep_the_mask(name, tmp_path):
    result = lu.train(make_task(), BY_NAME[name](), engine="virtual", samples=256, save=tmp_path / "run.pt", **OPTIONS)
    assert result.model[-1].bias.isneginf().tolist() == [False] * 4 + [True] * 2
    assert F.cross_entropy(result.model(X), Y).isfinite()


@pytest.mark.parametrize("method", [*(BY_NAME[name]() for name in SUBTRACTING), lu.LayUp(1, "increment")], ids=str)
def test_method_that_subtracts_weights_is_rejected(method):
    with pytest.raises(lu.ArgumentError, match=r"'3\.bias' has values that are not finite.*buffer"):
        lu.train(make_task(), method, samples=256, **OPTIONS)


def test_mask_that_turns_into_nan_is_still_a_divergence():
    with pytest.raises(lu.Diverged, match="layer '3' are not finite at the end"):
        lu.train(make_task(), lu.SGD(), samples=16, rule=lu.rules.SGD(weight_decay=0.1), **OPTIONS)
