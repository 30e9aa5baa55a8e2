"""Peer selection and the order of updates and sends in LayUp."""

from collections import Counter

import pytest
import torch
from common import tiny_task
from torch import nn

import minilayup as lu


@pytest.mark.parametrize("peer", ["uniform", "by-rate"])
@pytest.mark.slow
def test_straggler_receives_fewer_sends_only_with_by_rate(peer, monkeypatch):
    received: Counter[int] = Counter()
    put = lu.Run.put

    def count_send(run, sender, receiver, layer):
        if sender == 0:
            received[receiver] += 1
        put(run, sender, receiver, layer)

    monkeypatch.setattr(lu.Run, "put", count_send)
    x = torch.randn(64, 3)
    task = lu.Task(lambda: nn.Linear(3, 1), x, x, lambda module, samples: module(samples).square().mean())
    lu.train(
        task,
        lu.LayUp(3, peer=peer, probability=1.0),
        samples=4 * 2000,
        batch_size=4,
        slow={2: 4.0},
        engine=lu.Virtual(),
        progress=False,
    )
    share = received[2] / (received[1] + received[2])
    assert share == pytest.approx(0.5 if peer == "uniform" else 0.2, abs=0.05)


def test_each_layer_is_updated_and_sent_before_backward_continues():
    method = lu.LayUp(2, probability=1.0)
    result = lu.train(tiny_task(), method, samples=32, batch_size=16, engine="virtual", progress=False)

    events = [event for event in result.trace.events() if event.batch == 0 and event.kind != "forward"]
    assert [event.kind for event in events] == ["backward", "write", "put"] * 2
    assert [event.layer for event in events] == [1, 1, 1, 0, 0, 0]
