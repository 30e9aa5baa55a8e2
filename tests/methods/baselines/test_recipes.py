"""Every baseline supports clipping, loss scaling, sparse gradients and bfloat16 weights."""

from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import minilayup as lu

BATCH = 4
STEPS = 6
LR = 0.1
TOKENS = torch.randint(50, (2 * STEPS * BATCH, 2), generator=torch.Generator().manual_seed(0))
LABELS = TOKENS.sum(1) % 3

# With one worker, these settings reduce each method to SGD.
BASELINES = [
    partial(lu.LocalSGD, steps=2),
    partial(lu.SlowMo, steps=2, beta=0),
    partial(lu.DiLoCo, steps=2, outer_lr=1, outer_momentum=0),
    partial(lu.StreamingDiLoCo, steps=4, delay=0, outer_lr=1, outer_momentum=0),
    partial(lu.CO2, steps=STEPS, phi=None),
    partial(lu.GoSGD, probability=1),
    partial(lu.ADPSGD),
    partial(lu.SGP, late=2),
    partial(lu.LAPSGD, trainers=1, steps=2),
    partial(lu.LPPSGD, trainers=1, steps=2),
    pytest.param(partial(lu.DDP), marks=pytest.mark.slow),
]
each_baseline = pytest.mark.parametrize("baseline", BASELINES, ids=lambda baseline: baseline.func.__name__)


def make_model(sparse=False):
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(50, 4, sparse=sparse), nn.Flatten(), nn.Linear(8, 3))


def train(model, method, loss=lu.tasks.classification_loss, **options):
    return lu.train(
        lu.Task(model, (TOKENS, LABELS), (TOKENS, LABELS), loss),
        method,
        samples=STEPS * BATCH * method.workers,
        batch_size=BATCH,
        rule=lu.rules.SGD(LR),
        engine="processes" if method.needs_processes else "virtual",
        shuffle=False,
        evaluate_every=1000,
        progress=False,
        **options,
    )


def large_loss(module, batch):
    return 8 * F.cross_entropy(module(batch[0]), batch[1])  # Overflows at the initial loss scale.


@pytest.mark.sampled
@each_baseline
def test_one_worker_matches_grad_scaler_with_clipping(baseline):
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), LR)
    scaler = torch.amp.GradScaler("cpu")
    for batch in zip(TOKENS.split(BATCH)[:STEPS], LABELS.split(BATCH)):
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.float16):
            loss = large_loss(model, batch)
        scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()

    result = train(make_model(), baseline(1), large_loss, autocast="float16", max_grad_norm=1.0)
    assert 0 < result.overflows < STEPS
    torch.testing.assert_close(result.model.state_dict(), model.state_dict())


@pytest.mark.sampled
@each_baseline
def test_sparse_gradients_match_dense_ones(baseline):
    sparse = train(make_model(sparse=True), baseline(2), max_layer_grad_norm=0.1)
    dense = train(make_model(), baseline(2), max_layer_grad_norm=0.1)
    torch.testing.assert_close(sparse.model.state_dict(), dense.model.state_dict())
    assert (sparse.bytes_put < dense.bytes_put) == (baseline.func is lu.DDP)  # The others send weights.


@pytest.mark.sampled
@each_baseline
def test_bfloat16_weights_follow_float32_ones(baseline):
    initial = make_model()[-1].weight
    actual = train(make_model().bfloat16(), baseline(2)).model[-1].weight
    expected = train(make_model(), baseline(2)).model[-1].weight
    assert actual.dtype == torch.bfloat16
    assert (actual - expected).norm() < 0.1 * (expected - initial).norm()


def test_ddp_rejects_sparse_gradients_that_no_module_declares():
    def loss(module, batch):
        return module[1:](F.embedding(batch[0], module[0].weight, sparse=True)).square().mean()

    with pytest.raises(lu.ArgumentError, match=r"'0\.weight' has sparse gradients.*nn\.Embedding"):
        train(make_model(), lu.DDP(2), loss)
