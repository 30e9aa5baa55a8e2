"""Gradient hooks: when each layer is updated, also with activation checkpointing."""

from functools import partial

import pytest
import torch
from reference import (
    BATCH,
    RULES,
    SEED,
    STEPS,
    Reused,
    assert_bitwise_equal,
    reference_loop,
)
from torch import nn
from torch.utils.checkpoint import checkpoint

import minilayup as lu
from minilayup.runtime.scheduling.threads import ProgramError
from minilayup.weights.hooks import Gradients


@pytest.mark.parametrize("engine", ["threads", "virtual"])
@pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad")  # From PyTorch, during evaluation.
def test_reentrant_checkpointing_of_reused_layer_raises(engine):
    x = torch.randn(64, 16)
    y = torch.randint(3, (64,))
    model = partial(Reused, wrap=partial(checkpoint, use_reentrant=True))
    task = lu.Task(model, (x, y), (x, y), lu.tasks.classification_loss)
    with pytest.raises(ProgramError, match="use_reentrant=False"):
        lu.train(task, lu.SGD(update="layer"), samples=640, batch_size=8, engine=engine, progress=False)


def test_non_reentrant_checkpointing_of_reused_layer_matches_torch_optim():
    x = torch.randn(64, 16)
    y = torch.randint(3, (64,))
    model = partial(Reused, wrap=partial(checkpoint, use_reentrant=False))
    task = lu.Task(model, (x, y), (x, y), lu.tasks.classification_loss)
    *_, expected = reference_loop(task, RULES["nesterov"].reference)
    actual = lu.train(
        task,
        lu.LayUp(1),
        samples=STEPS * BATCH,
        batch_size=BATCH,
        rule=RULES["nesterov"].rule,
        seed=SEED,
        progress=False,
    )
    assert_bitwise_equal(actual.model.state_dict(), expected.state_dict())


@pytest.mark.parametrize(
    ("update", "expected"),
    [
        ("layer", ["computed 1", "updated 1", "computed 0", "updated 0"]),
        ("block", ["computed 1", "computed 0", "updated 1", "updated 0"]),
    ],
)
def test_layers_are_updated_during_or_after_backward(update, expected):
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1))
    events = []
    gradients = Gradients(
        [list(layer.parameters()) for layer in model],
        names=["0", "1"],
        computed=lambda index: events.append(f"computed {index}"),
        write=lambda index, grads: events.append(f"updated {index}"),
        update=update,
    )

    model(torch.ones(2)).backward()
    gradients.finish()

    assert events == expected
    assert all(parameter.grad is None for parameter in model.parameters())
