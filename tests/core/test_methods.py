"""All four methods learn and reduce to plain SGD. They differ in when they update and send each layer."""

import itertools
import threading
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from core_cases import (
    OPTIONS,
    assert_equal_weights,
    every_method,
    loss,
    make_batches,
    make_data,
    make_model,
    take_turns,
)
from torch import nn

from minilayup import core


@every_method
def test_method_learns_and_leaves_the_model_unchanged(method, workers):
    model = make_model()
    trained = core.train(model, loss, make_batches() * 10, method, workers=workers, lr=0.1)
    assert loss(trained, make_data()) < 0.6 * loss(model, make_data())
    assert_equal_weights(model, make_model())


class Irregular(nn.Module):
    """A model with tied, frozen, unused and sometimes unused parameters, buffers and a channels-last convolution."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.scale = nn.Parameter(torch.ones(8))
        self.conv = nn.Conv2d(2, 2, 3, padding=1).to(memory_format=torch.channels_last)
        self.first, self.tied, self.frozen, self.rare, self.unused = (nn.Linear(8, 8) for _ in range(5))
        self.tied.weight = self.first.weight
        self.frozen.requires_grad_(False)
        self.norm = nn.BatchNorm1d(8)
        self.lstm = nn.LSTM(8, 3)

    def forward(self, x):
        uses_rare = x[0, 0] > 0
        x = self.conv((x * self.scale).view(-1, 2, 2, 2)).flatten(1)
        x = self.norm(self.frozen(self.tied(self.first(x).tanh())))
        return self.lstm(F.linear(x, self.rare.weight) if uses_rare else x)[0]


@pytest.mark.parametrize(
    "method",
    [
        core.sync_sgd,
        core.hogwild,
        partial(core.hogwild, update="layer", weights="stashed"),
        lambda run: core.pd_asgd(take_turns(run)),
        core.layup,
    ],
)
def test_one_batch_in_flight_matches_torch_optim_bitwise(method):
    expected = Irregular()
    optimizer = torch.optim.SGD(expected.parameters(), **OPTIONS)
    for batch in make_batches(8):
        optimizer.zero_grad()
        loss(expected, batch).backward()
        optimizer.step()
    assert_equal_weights(core.train(Irregular(), loss, make_batches(8), method, **OPTIONS), expected)


def test_synchronous_workers_match_one_large_batch_and_drop_an_incomplete_round():
    large = list(zip(*(tensor.split(48) for tensor in make_data(8))))[:2]
    expected = core.train(make_model(), loss, large, core.hogwild, **OPTIONS)
    actual = core.train(make_model(), loss, make_batches(8), core.sync_sgd, workers=3, **OPTIONS)
    torch.testing.assert_close(actual.state_dict(), expected.state_dict())


@pytest.mark.parametrize(("options", "puts"), [({}, 48), ({"probability": 0}, 0)])
def test_layup_sends_each_layer_after_its_update_in_every_backward_pass(options, puts):
    events = []

    def method(run):
        write, put = run.write, run.put
        run.write = lambda view, layer, grads: (events.append(("write", layer.name)), write(view, layer, grads))
        run.put = lambda i, peer, layer: (events.append(("put", layer.name, peer != i)), put(i, peer, layer))
        return core.layup(take_turns(run), **options)

    core.train(make_model(), loss, make_batches(), method, workers=3)
    step = [("write", "2"), ("put", "2", True), ("write", "0"), ("put", "0", True)]
    assert events == (step if puts else step[::2]) * 24


@pytest.mark.parametrize(("method", "expected"), [(core.layup, True), (core.pd_asgd, True), (core.hogwild, False)])
def test_last_layer_is_updated_before_the_backward_pass_reaches_the_first(method, expected):
    is_updated = []

    def observing_loss(model, batch):
        before = model[2].weight.clone()
        hidden = model[0](batch[0])
        hidden.register_hook(lambda grad: is_updated.append(not torch.equal(model[2].weight, before)))
        return loss(model[1:], (hidden, batch[1]))

    core.train(make_model(), observing_loss, make_batches(1), method)
    assert is_updated == [expected]


def test_forward_thread_fills_all_views_while_the_backward_threads_are_busy():
    calls = itertools.count(1)
    is_full = threading.Event()

    def wait_for_forward_passes(grad):
        assert is_full.wait(20)

    def slow_loss(model, batch):
        if next(calls) == 4:
            is_full.set()
        value = loss(model, batch)
        value.register_hook(wait_for_forward_passes)
        return value

    core.train(make_model(), slow_loss, make_batches(4), core.pd_asgd)
    assert is_full.is_set()


@pytest.mark.parametrize("method", [core.hogwild, core.pd_asgd])
@pytest.mark.parametrize("weights", ["live", "stashed"])
def test_only_a_live_backward_pass_reads_an_update_after_the_forward_pass(weights, method):
    runs = []

    def overtaken_loss(model, batch):
        value = loss(model, batch)
        runs[0].replicas[0].layers[1].flat.zero_()  # No gradient passes through zero weights.
        return value

    method = partial(method, weights=weights)
    trained = core.train(
        make_model(), overtaken_loss, make_batches(1), method, on_batch=lambda _, run: runs.append(run)
    )
    assert torch.equal(trained[0].weight, make_model()[0].weight) is (weights == "live")
