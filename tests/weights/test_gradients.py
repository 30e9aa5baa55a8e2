"""Clipping, loss scaling and sparse gradients match plain PyTorch."""

import math
from functools import partial

import pytest
import torch
from recipes import BATCH, ENGINES, X, assert_same, loss, make_task, mlp, train, train_plain
from torch import nn
from torch.nn.utils import clip_grad_norm_

import minilayup as lu
from minilayup.weights.gradients import GROWTH_INTERVAL, LossScale
from minilayup.weights.memory import Memory


def clip_model(model):
    assert clip_grad_norm_(model.parameters(), 0.05) > 0.05


def clip_layers(model):
    for layer in model[::2]:
        clip_grad_norm_(layer.parameters(), 0.05)


def steep_loss(module, batch):
    return 40 * loss(module, batch)  # Overflows at the first few scales.


@pytest.mark.sampled
@pytest.mark.parametrize("method", [lu.SGD(), lu.Hogwild(1), lu.ADPSGD(1), lu.LocalSGD(1), lu.SyncSGD(1)], ids=str)
def test_global_clipping_matches_torch(method):
    assert_same(train(method=method, max_grad_norm=0.05).model, train_plain(clip=clip_model))


@pytest.mark.parametrize("method", [lu.SGD(), lu.SGD("layer"), lu.LayUp(1), lu.SyncSGD(1)], ids=str)
def test_layer_clipping_matches_torch(method):
    assert_same(train(method=method, max_layer_grad_norm=0.05).model, train_plain(clip=clip_layers))


@pytest.mark.parametrize("engine", ENGINES)
def test_sync_sgd_clips_the_mean_over_workers_and_micro_batches(engine):
    result = train(method=lu.SyncSGD(2), max_grad_norm=0.05, micro_batches=2, engine=engine)
    assert_same(result.model, train_plain(clip=clip_model, batch_size=2 * BATCH), atol=1e-6)
    assert result.points[-1].drift == 0


@pytest.mark.parametrize("method", [lu.SGD("layer"), lu.LayUp(2), lu.PDASGD()], ids=str)
def test_layerwise_methods_reject_global_clipping(method):
    with pytest.raises(lu.ArgumentError, match="Pass max_layer_grad_norm="):
        train(method=method, max_grad_norm=1.0, on_evaluation=lambda *_: pytest.fail("The run has started."))


@pytest.mark.parametrize("name", ["max_grad_norm", "max_layer_grad_norm"])
@pytest.mark.parametrize("value", [0, -1, math.nan, True, "1"])
def test_invalid_threshold_is_rejected(name, value):
    with pytest.raises(lu.ArgumentError, match=name):
        train(**{name: value})


@pytest.mark.parametrize("engine", ENGINES)
def test_float16_matches_grad_scaler_across_a_checkpoint(engine, tmp_path):
    task = make_task(loss=steep_loss)
    options = {"autocast": "float16", "max_grad_norm": 1.0, "rule": lu.rules.SGD(momentum=0.9), "engine": engine}
    train(task, samples=2 * BATCH, save=tmp_path / "run.pt", **options)
    result = lu.resume(tmp_path / "run.pt", task=task, samples=len(X), progress=False)

    expected = train_plain(
        loss=steep_loss, float16=True, momentum=0.9, clip=lambda m: clip_grad_norm_(m.parameters(), 1)
    )
    assert_same(result.model, expected)
    assert 2 < result.overflows < 8
    assert f"overflowed in {result.overflows} batches" in result.summary()


def overflow_in_the_middle():
    model = mlp()
    model[2].bias.register_hook(lambda grad: grad * math.inf)
    return model


@pytest.mark.parametrize(("update", "expected"), [("layer", [False, False, True]), ("block", [False] * 3)])
def test_overflow_skips_the_layers_that_are_not_updated_yet(update, expected):
    initial = train(lr=0.0).model
    result = train(make_task(overflow_in_the_middle), lu.SGD(update), samples=BATCH, autocast="float16")
    assert [not torch.equal(a.weight, b.weight) for a, b in zip(initial[::2], result.model[::2])] == expected
    assert result.overflows == 1


def test_gradients_that_overflow_at_every_scale_end_the_run():
    with pytest.raises(lu.Diverged, match="even with a loss scale"):
        train(make_task(overflow_in_the_middle), samples=50 * BATCH, autocast="float16")


def test_synchronous_workers_skip_together():
    result = train(make_task(loss=steep_loss), lu.SyncSGD(2), samples=24 * BATCH, lr=1e-3, autocast="float16")
    assert result.overflows > 0
    assert {point.drift for point in result.points} == {0}
    assert result.score < result.points[0].score


def test_scale_halves_once_for_concurrent_overflows_and_grows_again():
    scale = LossScale(Memory())
    for used in [scale.next(), scale.next()]:
        scale.on_overflow(used)
    assert {scale.next() for _ in range(GROWTH_INTERVAL)} == {2**15}
    assert scale.next() == 2**16


def test_trainable_float16_weights_are_rejected():
    with pytest.raises(lu.ArgumentError, match=r"'0\.weight' is float16"):
        train(make_task(mlp().half()), autocast="float16")


@pytest.mark.parametrize("engine", ENGINES)
def test_clipped_sparse_embeddings_match_dense_ones(engine):
    tokens = X.abs().mul(4).long()  # With repeated indices, whose gradients must be summed before the norm.
    task = make_task(partial(nn.EmbeddingBag, 30, 3, sparse=True), x=tokens)
    result = train(task, lu.Hogwild(1), max_grad_norm=0.05, engine=engine)
    assert_same(result.model, train_plain(partial(nn.EmbeddingBag, 30, 3), x=tokens, clip=clip_model), atol=1e-6)


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("schedule", [lambda samples: 1 - samples / 48, lambda samples: -1 if samples == 16 else 1])
def test_negative_schedule_is_an_error(schedule, engine):
    with pytest.raises(lu.ArgumentError, match=r"schedule\(\d+\) is -"):
        train(schedule=schedule, engine=engine)
