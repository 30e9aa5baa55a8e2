"""Evaluation uses a test loader's smaller batches, and larger ones only where they leave the score unchanged."""

import warnings

import pytest
import torch
from recipes import X, Y, loss, train
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import minilayup as lu
from minilayup.runtime.engines import eval_batch
from minilayup.runtime.results.score import score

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
@pytest.mark.filterwarnings("ignore:.*batch size of 1")
def test_smaller_batches_of_a_test_loader_may_differ_in_shape(size):
    def mean_square(model, batch):
        return model(batch).square().mean()

    loader = DataLoader([X[: 1 + index // size] for index in range(7)], batch_size=size)
    result = train(lu.Task(nn.Linear(6, 3), X, loader, mean_square), samples=8)
    expected = sum(len(batch) * mean_square(result.model, batch).item() for batch in loader) / 7
    assert result.score == pytest.approx(expected)


@pytest.mark.parametrize("entry", ["train", "checkpoints", "processes", "collecting hook", "compare"])
def test_loader_with_the_default_batch_size_gets_one_warning(entry, tmp_path, recwarn):
    features = []

    def loss_with_features(model, batch):
        total = loss(model, batch) + sum(feature.mean() for feature in features)
        features.clear()
        return total

    model = nn.Linear(6, 3)
    metrics = [loss]
    if entry == "collecting hook":
        model.register_forward_hook(lambda module, inputs, output: features.append(output))
        metrics = [loss_with_features, lu.tasks.classification_accuracy]
    task = lu.Task(model, (X, Y), DataLoader(TensorDataset(X[:8], Y[:8])), *metrics)

    warnings.simplefilter("always")
    if entry == "compare":
        lu.compare(task, [lu.SGD(), lu.Hogwild(2)], samples=32, batch_size=8, seeds=2, progress=False, cache=tmp_path)
    else:
        options = {"checkpoints": {"save": tmp_path / "run.pt", "save_every": 8}, "processes": {"engine": "processes"}}
        train(task, samples=32, **options.get(entry, {}))
    (message,) = [str(warning.message) for warning in recwarn if "batch size of 1" in str(warning.message)]
    assert all(word in message for word in ("slow", "metrics", "batch_size="))


def test_loader_of_single_samples_gets_no_warning_if_training_has_those_too(recwarn):
    train(lu.Task(nn.Linear(6, 3), (X, Y), DataLoader(TensorDataset(X, Y)), loss), batch_size=1, samples=8)
    assert not recwarn


def test_loader_whose_batch_size_fails_is_scored_as_before_with_a_warning():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 3), nn.BatchNorm1d(3, track_running_stats=False))
    task = lu.Task(model, (X, Y), DataLoader(TensorDataset(X, Y)), loss)
    with pytest.warns(UserWarning, match="batches of about 8"):
        result = train(task, samples=8)
    assert result.score == train(lu.Task(model, (X, Y), (X, Y), loss), samples=8).score
    assert task.test.loader_options["batch_size"] == 1


@pytest.mark.parametrize("shuffle", [False, True])
def test_smaller_batches_follow_the_loaders_shuffle_and_drop_last(shuffle):
    loader = DataLoader(torch.arange(21.0), batch_size=4, shuffle=shuffle, drop_last=True)
    task = lu.Task(nn.Linear(6, 3), X, loader, lambda model, batch: batch.max() - batch.min())
    spread = score(task.model(), task, 8)
    assert spread > 6 if shuffle else spread == 3


@pytest.mark.parametrize(("loader_size", "scored"), [(3, 93), (4, 95)])
def test_heavy_model_follows_only_a_loader_below_the_training_batch(loader_size, scored, monkeypatch):
    monkeypatch.setattr(eval_batch, "MIN_WEIGHT_BYTES", 0)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 256), nn.Linear(256, 256), nn.Linear(256, 3))
    loader = DataLoader(TensorDataset(X[:95], Y[:95]), loader_size, drop_last=True)
    result = train(lu.Task(model, (X, Y), loader, MEAN), batch_size=4, samples=8)
    assert result.score == pytest.approx(MEAN(result.model, (X[:scored], Y[:scored])).item(), rel=1e-5)
