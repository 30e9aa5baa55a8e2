"""Exploded weights are reported even if the loss stays finite, and healthy large weights are not."""

import warnings
from contextlib import suppress
from functools import partial

import cifar10
import pytest
import torch
import torch.nn.functional as F
from common import warns_if
from recipes import ENGINES
from torch import nn

import minilayup as lu

X = torch.randn(256, 4, generator=torch.Generator().manual_seed(0))
LABELS = X[:, :3].argmax(1)
METRICS = lu.tasks.classification_loss, lu.tasks.classification_accuracy
REPORT = r"may have diverged.*'0\.weight' has grown.*smaller learning rate.*warm-up.*max_layer_grad_norm"

train = partial(lu.train, batch_size=32, engine="virtual", progress=False)


def get_largest(result):
    return max(weight.abs().max().item() for weight in result.model.parameters())


def make_task(norm=nn.BatchNorm1d, scale=1.0):
    def make_model():
        model = nn.Sequential(nn.Linear(4, 16, bias=False), norm(16), nn.Dropout(0.1), nn.Linear(16, 3))
        model[0].weight.data.mul_(scale)
        return model

    return lu.Task(make_model, (X, LABELS), (X, LABELS), *METRICS)


def make_exploding_optimizer(model):
    """Only the first layer explodes, so the others still learn from its normalized output."""
    first, *others = model.parameters()
    return torch.optim.SGD([{"params": others}, {"params": [first], "lr": 1e9}], lr=0.1)


@pytest.mark.sampled
@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("norm", [nn.BatchNorm1d, nn.LayerNorm])
def test_explosion_is_reported_although_the_loss_falls(norm, engine):
    with pytest.warns(UserWarning, match=REPORT):
        result = train(make_task(norm), lu.LayUp(2), optimizer=make_exploding_optimizer, epochs=8, engine=engine)
    assert result.score > 0.7


def test_explosion_is_reported_once_with_and_without_an_earlier_checkpoint(tmp_path):
    for is_first in (True, False):
        with pytest.warns(UserWarning, match=REPORT) as caught:
            result = train(make_task(), lu.SGD(), optimizer=make_exploding_optimizer, epochs=1, save=tmp_path / "a.pt")
        assert len(caught) == 1
        assert bool(result.unsaved) != is_first
    with pytest.warns(UserWarning, match=REPORT):
        lu.resume(tmp_path / "a.pt", task=make_task(), optimizer=make_exploding_optimizer)


@pytest.mark.parametrize("worker", range(3))
def test_explosion_of_one_replica_is_reported(worker):
    def explode_one(run):
        threads = lu.core.layup(run, probability=0)
        run.replicas[worker].layers[0].flat.mul_(1e9)
        return threads

    with pytest.warns(UserWarning, match=rf"on worker {worker} .*'0\.weight' has grown"):
        train(make_task(), lu.FromCore(explode_one, 3), epochs=1, evaluate_every=256)


@pytest.mark.parametrize(
    ("name", "magnitude", "is_reported"),
    [("0.weight", 500, False), ("0.weight", 1e4, True), ("0.bias", 1e4, False), ("0.bias", 1e6, True)],
)
def test_matrices_have_a_lower_limit_than_biases(name, magnitude, is_reported):
    def make_model():
        return nn.Sequential(nn.Linear(4, 16), nn.BatchNorm1d(16), nn.Linear(16, 3))

    def grow(run):
        threads = lu.core.hogwild(run)
        parameter = run.replicas[0].module.get_parameter(name).data
        parameter.mul_(magnitude / parameter.abs().max())
        return threads

    task = lu.Task(make_model, (X, LABELS), (X, LABELS), *METRICS)
    with warns_if(is_reported, f"'{name}' has grown"):
        train(task, lu.FromCore(grow, 1), epochs=1, evaluate_every=256)


@pytest.mark.slow
def test_resnet_with_eight_workers_explodes_only_without_clipping_and_keeps_its_checkpoint(tmp_path):
    generator = torch.Generator().manual_seed(0)
    images, labels = torch.randn(2048, 3, 8, 8, generator=generator), torch.arange(2048) % 10
    task = lu.Task(cifar10.resnet20, (images, labels), (images[:8], labels[:8]), *METRICS)
    options = {"rule": lu.rules.SGD(0.8, 0.9), "schedule": lambda samples: 0.01 if samples < 256 else 1.0}
    run = partial(train, task, lu.LayUp(8, probability=1.0), layers="block", evaluate_every=2048, **options)

    for seed in range(30):  # Rounding decides which seeds explode without reaching NaN.
        path = tmp_path / f"{seed}.pt"
        run(samples=256, seed=seed, save=path)
        healthy = path.read_bytes()
        with warnings.catch_warnings(record=True) as caught, suppress(lu.Diverged):
            warnings.simplefilter("always")
            if 5e3 < get_largest(run(samples=1792, seed=seed, save=path, resume=True)) < 1e15:
                break
    else:
        pytest.fail("No run has exploded.")
    assert any("may have diverged" in str(warning.message) for warning in caught)
    assert path.read_bytes() == healthy
    assert get_largest(run(samples=1792, seed=seed, max_layer_grad_norm=cifar10.MAX_BLOCK_GRAD_NORM)) < 10


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("inputs", "targets", "criterion", "rule"),
    [
        (X, 1e8 * X[:, :1], F.mse_loss, lu.rules.SGD(0.1)),
        (X[:, 1:], 1e8 * X[:, :1], F.mse_loss, lu.rules.SGD(0.1)),
        (X, 1e8 * X[:, :1], F.l1_loss, lu.rules.AdamW(1e5, weight_decay=0)),
        (X, 1e6 * X[:, :1], lambda x, y: F.mse_loss(x, y) / y.var(), lu.rules.AdamW(1e5, weight_decay=0)),
        (1e-6 * X, X[:, :1], F.mse_loss, lu.rules.SGD(1e11)),
    ],
    ids=["large targets", "large noise", "slow progress", "relative loss", "small inputs"],
)
def test_regression_with_large_weights_is_healthy(inputs, targets, criterion, rule, tmp_path):
    data, model = (inputs, targets), partial(nn.Linear, inputs.shape[1], 1, bias=False)
    task = lu.Task(model, data, data, lambda module, batch: criterion(module(batch[0]), batch[1]))
    result = train(task, lu.LayUp(2), rule=rule, epochs=4, save=tmp_path / "run.pt", save_every=256)
    assert get_largest(result) > 1e5
    assert not result.unsaved


def test_regression_on_sorted_targets_is_healthy():
    inputs = X[X[:, 0].argsort()]
    data = inputs, 1e4 * inputs[:, :1].relu()  # The first batch has only zeros.

    def get_error(module, batch):
        return (module(batch[0]) - batch[1]).abs()

    metrics = lambda *given: get_error(*given).square().mean(), lambda *given: get_error(*given).lt(4e3).float().mean()
    assert train(lu.Task(partial(nn.Linear, 4, 1), data, data, *metrics), lu.SGD(), lr=0.05, epochs=8).score > 0.8


def test_model_that_starts_with_large_weights_is_healthy(tmp_path):
    result = train(make_task(scale=1e9), lu.LayUp(2), epochs=2, save=tmp_path / "run.pt", save_every=256)
    assert get_largest(result) > 1e8
    assert not result.unsaved


def test_comparison_warns_about_its_results_but_not_about_rejected_rates():
    compare = partial(lu.compare, make_task(), [lu.SGD()], samples=128, seeds=1, engine="virtual", progress=False)
    compare(rates=[1e-9, 0.5, 1e7])
    with pytest.warns(UserWarning, match="may have diverged"):
        compare(lr=1e7)
