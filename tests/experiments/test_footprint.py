"""Tests of memory measurements against calculated sizes."""

import pytest
import torch
from gradient_peak import gradient_memory

import minilayup as lu
from minilayup.experiments.footprint import footprint
from tests.experiments.small_mlp import BATCH, CLASSES, INPUTS, LAYER_SIZES, NO_JITTER, WIDTH, make_task

# The batch, two ReLU outputs, the log-probabilities and the loss's total weight, in float32.
ACTIVATION_BYTES = 4 * BATCH * (INPUTS + 2 * WIDTH + CLASSES) + 4


@pytest.mark.slow
def test_activation_memory_scales_with_batches_in_flight() -> None:
    options = {"samples": 60 * BATCH, "batch_size": BATCH, "engine": NO_JITTER}
    per_batch = footprint(make_task(), lu.SGD(), **options).activations
    assert abs(per_batch - ACTIVATION_BYTES) <= 8 * BATCH  # The labels may be saved too.
    assert footprint(make_task(), lu.Hogwild(3), **options).activations <= 3 * per_batch
    for slack in (0, 2):
        assert footprint(make_task(), lu.PDASGD(1, 1, slack), **options).activations == pytest.approx(
            (2 + slack) * per_batch, rel=0.35
        )


def test_shared_frozen_weights_count_once_and_sparse_gradients_by_their_rows() -> None:
    frozen = torch.nn.Linear(16, 1000, bias=False).requires_grad_(False)
    model = torch.nn.Sequential(torch.nn.Embedding(64, 16, sparse=True), frozen)
    task = lu.Task(model, torch.arange(64), torch.arange(4), lambda module, batch: module(batch).mean())
    peak = footprint(task, lu.LayUp(2), samples=16, batch_size=4)
    assert frozen.weight.nbytes < peak.kept < 2 * frozen.weight.nbytes
    assert peak.gradients == 2 * 4 * (8 + 16 * 4)  # Each worker holds four indices and rows.


def test_keeping_evaluated_models_does_not_change_the_footprint() -> None:
    models = []
    options = {"samples": 4 * BATCH, "batch_size": BATCH}
    observed = footprint(make_task(), lu.SGD(), on_evaluation=lambda point, model: models.append(model), **options)
    assert observed == footprint(make_task(), lu.SGD(), **options)


def test_layer_wise_updates_hold_the_gradients_of_one_layer() -> None:
    options = {"samples": 12 * BATCH, "batch_size": BATCH, "engine": NO_JITTER}
    model_bytes = 4 * sum(LAYER_SIZES)
    assert footprint(make_task(), lu.SGD("block"), **options).gradients == model_bytes
    assert footprint(make_task(), lu.SGD("layer"), **options).gradients == 4 * max(LAYER_SIZES)
    assert footprint(make_task(), lu.Hogwild(3), **options).gradients == 3 * model_bytes
    model = make_task().model()
    loss = lu.tasks.classification_loss(model, make_task().train.batch(torch.arange(BATCH)))
    assert gradient_memory(model, loss, "layer") == 4 * max(LAYER_SIZES)
