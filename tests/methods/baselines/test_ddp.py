"""The DistributedDataParallel baseline."""

import pytest
import recipes
import torch
from quadratic import BATCH, LR, assert_exact, make_task

import minilayup as lu


def test_ddp_matches_sync_sgd():
    options = dict(samples=8 * BATCH, batch_size=BATCH, rule=lu.rules.SGD(LR), progress=False)
    actual = lu.train(make_task(), lu.DDP(2), engine="processes", **options)
    expected = lu.train(make_task(), lu.SyncSGD(2), engine="virtual", **options)
    assert_exact(actual.model.state_dict(), expected.model.state_dict())
    assert len(actual.trace.events("all-reduce")) == 8


@pytest.mark.parametrize("engine", ["virtual", "processes"])
def test_buffer_may_require_gradients(engine):
    def make_model():
        model = recipes.mlp()
        model.register_buffer("grid", torch.linspace(0, 1, 6, requires_grad=True))
        return model

    def loss(model, batch):
        return recipes.loss(model, batch) + model(model.grid.detach()).square().mean()

    result = recipes.train(recipes.make_task(make_model, loss), lu.DDP(2), engine=engine)
    recipes.assert_same(result.model, recipes.train_plain(make_model, loss, batch_size=2 * recipes.BATCH), atol=1e-6)
