"""Evaluation uses larger batches only where they leave the score unchanged."""

import pytest
import torch
from recipes import X, Y, loss, train
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import minilayup as lu
from minilayup.trainer.checks import eval_batch
from minilayup.trainer.results.score import score

MEAN = lu.tasks.classification_loss


@pytest.mark.parametrize(
    ("width", "last", "metric", "is_enlarged"),
    [
        (256, nn.BatchNorm1d(3), MEAN, True),
        (8, nn.Identity(), MEAN, False),
        (256, nn.Identity(), loss, False),
        (256, nn.BatchNorm1d(3, track_running_stats=False), MEAN, False),
        (256, nn.Sequential(nn.Unflatten(0, (2, 2)), nn.Flatten(0, 1)), MEAN, False),
    ],
    ids=["heavy weights", "heavy activations", "unknown metric", "batch statistics", "fixed batch size"],
)
def test_batch_grows_only_if_safe(width, last, metric, is_enlarged, monkeypatch):
    monkeypatch.setattr(eval_batch, "MIN_WEIGHT_BYTES", 0)
    sizes = []

    def make_model():
        model = nn.Sequential(nn.Linear(6, width), nn.Linear(width, width), nn.Linear(width, 3), last)
        model.register_forward_pre_hook(lambda module, inputs: sizes.append(len(inputs[0])))
        return model

    task = lu.Task(make_model, (X, Y), (X, Y), metric)
    result = train(task, batch_size=4, samples=8)
    assert (sizes[-1] > 4) == is_enlarged
    assert result.score == pytest.approx(score(result.model, task, 4), rel=1e-5)


@pytest.mark.parametrize("size", [1, 2, 3])
def test_batches_of_a_test_loader_may_differ_in_shape(size):
    def mean_square(model, batch):
        return model(batch).square().mean()

    loader = DataLoader([X[: 1 + index // size] for index in range(7)], batch_size=size)
    result = train(lu.Task(nn.Linear(6, 3), X, loader, mean_square), samples=8)
    expected = sum(len(batch) * mean_square(result.model, batch).item() for batch in loader) / 7
    assert result.score == pytest.approx(expected)


@pytest.mark.parametrize(("loader_size", "scored"), [(3, 93), (4, 92)])
def test_heavy_model_keeps_the_batches_of_a_loader(loader_size, scored, monkeypatch):
    monkeypatch.setattr(eval_batch, "MIN_WEIGHT_BYTES", 0)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 256), nn.Linear(256, 256), nn.Linear(256, 3))
    loader = DataLoader(TensorDataset(X[:95], Y[:95]), loader_size, drop_last=True)
    result = train(lu.Task(model, (X, Y), loader, MEAN), batch_size=4, samples=8)
    assert result.score == pytest.approx(MEAN(result.model, (X[:scored], Y[:scored])).item(), rel=1e-5)
