"""Tests for the measurement of gradient bias and sharpness."""

import pytest
import torch
from torch import nn

import minilayup as lu
from minilayup.experiments.bias import gradient_bias, measure_sharpness
from tests.experiments.small_mlp import BATCH, NO_JITTER, make_task


@pytest.mark.parametrize("method", [lu.SGD("layer"), lu.SyncSGD(3), lu.Hogwild(1)], ids=str)
def test_bias_is_zero_without_staleness(method: lu.Method) -> None:
    bias = gradient_bias(
        make_task(), method, every=3, samples=30 * BATCH, batch_size=BATCH, engine=NO_JITTER, progress=False
    )
    assert len(bias.samples) == 3 * 10
    assert all(s.cosine == pytest.approx(1, abs=1e-6) and s.norm == pytest.approx(1, abs=1e-6) for s in bias.samples)


@pytest.mark.sampled
@pytest.mark.parametrize("method", [lu.SGD("block"), lu.SyncSGD(2)], ids=str)
@pytest.mark.parametrize("option", [{"max_grad_norm": 0.01}, {"autocast": "float16"}], ids=str)
def test_clipping_and_loss_scaling_are_not_bias(method: lu.Method, option: dict) -> None:
    task = make_task()
    loss = task.loss
    task.loss = lambda module, batch: 50 * loss(module, batch)  # The first batches overflow in float16.
    options = {"samples": 24 * BATCH, "batch_size": BATCH, "lr": 1e-4, "engine": NO_JITTER, "progress": False}
    bias = gradient_bias(task, method, every=3, **options, **option)
    assert bool(bias.result.overflows) == ("autocast" in option)
    assert (bias.cosine(), bias.norm()) == pytest.approx((1, 1), abs=0.01)


def test_bias_on_a_quadratic_matches_delayed_descent() -> None:
    """On a quadratic with curvature 1, the gradient equals the weight, so the trajectory gives the stale gradient."""
    task = lu.tasks.quadratic(eigenvalues=(1.0,))
    rate = 0.1
    bias = gradient_bias(
        task,
        lu.Hogwild(2, weights="stashed"),
        every=1,
        samples=40,
        batch_size=1,
        engine=NO_JITTER,
        rule=lu.rules.SGD(lr=rate),
        progress=False,
    )
    path = lu.theory.delayed_descent(rate, 1, 40)
    norms = [sample.norm for sample in bias.samples[2:]]  # The first two batches read the same weights.
    assert all(sample.cosine == pytest.approx(1) for sample in bias.samples[:10])
    assert norms[:8] == pytest.approx([abs(path[k - 1] / path[k]) for k in range(2, 10)], rel=1e-4)
    errors = [sample.relative_error for sample in bias.samples]
    assert errors[2:10] == pytest.approx([abs(path[k - 1] / path[k] - 1) for k in range(2, 10)], rel=1e-3)
    assert bias.relative_error() == bias.relative_error(layer=0) == pytest.approx(sum(errors) / len(errors))


@pytest.mark.sampled
@pytest.mark.parametrize("method", [lu.Hogwild(3), lu.LayUp(2), lu.PDASGD(1, 2)], ids=str)
def test_measuring_does_not_change_a_virtual_run(method: lu.Method) -> None:
    def loss_with_dropout(module: nn.Module, batch: tuple[torch.Tensor, torch.Tensor]) -> torch.Tensor:
        x, y = batch
        return lu.tasks.classification_loss(module, (nn.functional.dropout(x, 0.2), y))

    task = make_task()
    task.loss = loss_with_dropout
    options = {"samples": 30 * BATCH, "batch_size": BATCH, "engine": "virtual", "progress": False}
    reference = lu.train(task, method, **options)
    bias = gradient_bias(task, method, every=2, **options)
    assert bias.seconds > 0
    assert str(method) == bias.result.method
    assert bias.result.seconds == reference.seconds
    for actual, expected in zip(bias.result.model.parameters(), reference.model.parameters(), strict=True):
        assert torch.equal(actual, expected)


@pytest.mark.parametrize("eigenvalues", [(3.0,), (2.0, 2.0, 2.0), (0.0, 0.0), (0.5, 7.0), lu.tasks.EIGENVALUES])
@pytest.mark.parametrize("sign", [1, -1])
def test_sharpness_of_a_quadratic_is_its_largest_absolute_eigenvalue(eigenvalues: tuple, sign: int) -> None:
    task = lu.tasks.quadratic(eigenvalues, noise=1.0)
    model = task.model()
    model.hessian *= sign
    assert measure_sharpness(task, model) == pytest.approx(max(eigenvalues), rel=1e-4)


def test_sharpness_of_a_network_matches_its_hessian() -> None:
    task = make_task()
    model = task.model()
    x, y = task.train.batch(torch.arange(len(task.train)))
    weights = dict(model.named_parameters())

    def loss(theta: torch.Tensor) -> torch.Tensor:
        parts = theta.split([weight.numel() for weight in weights.values()])
        replaced = {name: part.view_as(weights[name]) for name, part in zip(weights, parts)}
        return nn.functional.cross_entropy(torch.func.functional_call(model, replaced, x), y)

    hessian = torch.autograd.functional.hessian(loss, nn.utils.parameters_to_vector(weights.values()).detach())
    with torch.no_grad():
        sharpness = measure_sharpness(task, model)
    assert sharpness == pytest.approx(float(torch.linalg.eigvalsh(hessian).abs().max()), rel=1e-3)
    assert model.training
    assert all(weight.grad is None for weight in weights.values())


def test_sharpness_works_with_attention() -> None:
    task = lu.tasks.python_source("small-gpt")
    assert measure_sharpness(task, task.model(), samples=2, iterations=3) > 0


def test_sharpness_of_linear_frozen_and_diverged_models() -> None:
    task = make_task()
    task.loss = lambda module, batch: module(batch[0]).mean()
    model = nn.Linear(6, 1)
    assert measure_sharpness(task, model) == 0

    nn.init.constant_(model.bias, torch.nan)
    with pytest.raises(lu.ArgumentError, match="loss is nan"):
        measure_sharpness(task, model)
    with pytest.raises(lu.ArgumentError, match="no trainable parameter"):
        measure_sharpness(task, model.requires_grad_(False))
