"""The observer for very many virtual workers."""

from dataclasses import replace

import pytest
import torch
from torch import nn

import minilayup as lu
from minilayup.trainer.engines import crowded
from tests.experiments.tiny_task import make_tiny_task

MODELS = {
    "mlp": make_tiny_task().model,
    "one layer": lambda: nn.Linear(6, 4),
    "normalization first": lambda: nn.Sequential(nn.LayerNorm(6), nn.Linear(6, 4)),
    "reused layer": lambda: nn.Sequential(first := nn.Linear(6, 6), nn.Linear(6, 6), first, nn.Linear(6, 4)),
}


@pytest.mark.sampled
@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("options", [{}, {"micro_batches": 2}, {"layers": "parameter"}], ids=str)
def test_results_and_events_are_those_of_the_plain_observer(monkeypatch, model, options):
    task = replace(make_tiny_task(), model=MODELS[model])
    options = {"samples": 96, "batch_size": 4, "engine": lu.Virtual(per="layer"), "evaluate_every": 999, **options}
    plain = lu.train(task, lu.LayUp(3), progress=False, **options)
    monkeypatch.setattr(crowded, "MIN_THREADS", 1)
    early = lu.train(task, lu.LayUp(3), progress=False, **options)
    assert all(map(torch.equal, early.model.parameters(), plain.model.parameters()))
    assert early.trace.events() == plain.trace.events()
