"""Hooks pass on a layer's gradients as soon as all of them exist."""

import pytest
import torch
from core_cases import make_batches, make_model
from torch import nn
from torch.utils.checkpoint import checkpoint

from minilayup import core
from minilayup.core.hooks import GradientHooks


def make_hooks(update):
    """Return two layers with the weights 2 and 3, their hooks, and the list of calls to ``on_gradients``."""
    layers = [[nn.Parameter(torch.tensor(weight)), nn.Parameter(torch.tensor(0.0))] for weight in (2.0, 3.0)]
    calls = []
    hooks = GradientHooks(layers, ["first", "last"], lambda index, grads: calls.append((index, grads)), update)
    return layers, hooks, calls


def forward(layers):
    x = 1.0
    for weight, bias in layers:
        x = weight * x + bias
    return x


# The index of each layer with the gradients of its weight and bias, last layer first.
GRADIENTS = [(1, [2.0, 1.0]), (0, [3.0, 3.0])]


@pytest.mark.parametrize(("update", "during_backward"), [("layer", GRADIENTS), ("block", [])])
def test_each_layer_is_passed_on_once(update, during_backward):
    layers, hooks, calls = make_hooks(update)
    forward(layers).backward()
    assert calls == during_backward
    hooks.finish()
    assert calls == GRADIENTS


def test_gradients_do_not_accumulate_across_passes():
    layers, hooks, calls = make_hooks("layer")
    for _ in range(2):
        hooks.reset()
        forward(layers).backward()
    assert calls == GRADIENTS + GRADIENTS


def test_partly_used_layer_waits_for_finish_and_unused_layer_is_left_out():
    layers, hooks, calls = make_hooks("layer")
    weight, _ = layers[0]
    (5 * weight).backward()
    assert calls == []
    hooks.finish()
    assert calls == [(0, [5.0, None])]


def test_layer_that_completes_twice_is_an_error():
    def reentrant_loss(model, batch):
        x = batch[0].clone().requires_grad_()
        return sum(checkpoint(model, x, use_reentrant=True).sum() for _ in range(2))

    with pytest.raises(RuntimeError, match=r"layer '2' were completed twice .* use_reentrant=False"):
        core.train(make_model(), reentrant_loss, make_batches(), core.sync_sgd)
