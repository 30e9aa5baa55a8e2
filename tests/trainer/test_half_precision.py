"""Gossip keeps updates that change only the last bit of a 16-bit weight."""

from functools import partial

import mixing
import pytest
import torch
from common import slow_case

import minilayup as lu
from minilayup import core
from minilayup.standalone import one_page

pytestmark = pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
STEPS = 48


def make_model(dtype):
    model = mixing.make_model(dtype=dtype)
    torch.nn.init.ones_(model.weight)
    return model


def loss(model, batch):
    return -model(batch.to(model.weight.dtype)).mean()


def count_kept_steps(model):
    """Return the sum of two replicas' steps, each of which has raised a weight by one unit in the last place."""
    return 2 * (model.weight.float().median().item() - 1) / torch.finfo(model.weight.dtype).eps


@pytest.mark.parametrize("method", [lu.LayUp(2, probability=1.0), lu.ADPSGD(2)], ids=str)
@pytest.mark.parametrize(
    ("engine", "link"), [("virtual", None), ("virtual", lu.Link(0.1)), slow_case("processes", None)]
)
def test_runtime(dtype, method, engine, link):
    task = lu.Task(make_model(dtype), mixing.DATA, mixing.DATA, loss)
    options = {"samples": STEPS, "batch_size": 1, "evaluate_every": STEPS, "progress": False}
    result = lu.train(task, method, lr=torch.finfo(dtype).eps, engine=engine, link=link, **options)
    # On the wall clock, simultaneous writes can lose an update.
    assert count_kept_steps(result.model) == pytest.approx(STEPS, abs=0 if engine == "virtual" else 6)


@pytest.mark.parametrize("train", [partial(core.train, method=core.layup), one_page.layup], ids=["core", "one page"])
def test_threads(dtype, train):
    model = train(make_model(dtype), loss, [mixing.DATA] * STEPS, workers=2, lr=torch.finfo(dtype).eps)
    assert count_kept_steps(model) == pytest.approx(STEPS, abs=6)


def test_sockets(dtype):
    mixing.assert_sockets_keep_small_updates(dtype)
