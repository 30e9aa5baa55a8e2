"""A stored checkpoint with every kind of value that a model's state can hold resumes like a plain loop.

The sample is ``train(make_task(create_all), samples=7 * BATCH, save=path)``, written by release 0.14.
"""

from pathlib import Path

import pytest
import torch
from recipes import STEPS, X, make_task, train_plain
from stateful import FUNCTIONS, create_model

import minilayup as lu


def create_all():
    return create_model(*FUNCTIONS)


@pytest.mark.filterwarnings("error::UserWarning")
def test_stored_model_state_resumes():
    path = Path(__file__).parent / "model_state" / "format3.pt"
    model = lu.resume(path, task=make_task(create_all), samples=len(X), progress=False).model
    for layer, expected in zip(model[: len(FUNCTIONS)], train_plain(create_all)):
        assert layer.steps == STEPS
        torch.testing.assert_close(layer.shift, expected.shift)
