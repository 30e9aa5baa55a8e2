"""Clipping, float16, hooks and callbacks give the CPU's results on GPUs."""

import pytest
from gpus import ONE_GPU, TWO_GPUS, simulated_only
from recipes import assert_same, make_task, train

import minilayup as lu
from tests.weights.test_copying import hooked
from tests.weights.test_gradients import steep_loss


@pytest.mark.parametrize("option", ["max_grad_norm", "max_layer_grad_norm"])
def test_hooks_and_clipping_match_the_cpu(option):
    options = {"task": make_task(hooked), "method": lu.SyncSGD(2), "engine": "threads", option: 0.05}
    assert_same(train(devices=lu.gpus()[:2], **options).model.cpu(), train(**options).model, atol=1e-5)


@simulated_only
@pytest.mark.parametrize(
    ("method", "devices"), [(lu.LayUp(2), TWO_GPUS), (lu.SyncSGD(2), TWO_GPUS), (lu.PDASGD(), ONE_GPU)], ids=str
)
def test_float16_and_callbacks_race_only_on_weights(method, devices, races):
    models = []
    result = train(
        make_task(loss=steep_loss),
        method,
        samples=320,
        engine="threads",
        devices=devices,
        autocast="float16",
        max_layer_grad_norm=1.0,
        on_evaluation=lambda point, model: models.append(model),
    )
    assert result.overflows > 0
    assert result.score < result.points[0].score
    assert_same(models[-1], result.model)
    assert [label for label in races() if not label.startswith("weights")] == []
