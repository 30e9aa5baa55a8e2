"""Hooks pass on a layer's gradients as soon as all of them exist."""

import os
import threading
from functools import partial

import pytest
import torch
from core_cases import assert_equal_weights, every_method, loss, make_batches, make_model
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
        hooks.rewind()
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


# The user's hooks and activation checkpointing


@every_method
def test_gradient_hook_of_the_user_keeps_pruned_weights_at_zero(method, workers):
    model = make_model()
    mask = torch.rand_like(model[0].weight) < 0.5
    model[0].weight.data *= mask
    model[0].weight.register_hook(lambda grad: grad * mask)
    trained = core.train(model, loss, make_batches(), method, workers=workers)
    assert not trained[0].weight[~mask].any()
    assert not torch.equal(trained[0].weight, model[0].weight)


def test_hook_that_would_run_after_the_update_is_refused():
    model = make_model()
    model[0].bias.register_post_accumulate_grad_hook(lambda bias: None)
    with pytest.raises(ValueError, match="post-accumulate-grad hook"):
        core.train(model, loss, make_batches(), core.layup)


@every_method
@pytest.mark.parametrize("use_reentrant", [False, True])
def test_recomputed_dropout_has_the_mask_of_the_forward_pass(use_reentrant, method, workers):
    passes = []

    def drop(hidden, masks):
        os.sched_yield()
        masks.append(nn.functional.dropout(torch.ones(20_000), 0.5))  # Large enough to release the GIL.
        return hidden * masks[-1][0]

    def checkpointed_loss(model, batch):
        passes.append(masks := [])
        return checkpoint(drop, loss(model, batch), masks, use_reentrant=use_reentrant)

    core.train(make_model(), checkpointed_loss, make_batches(), method, workers=workers)
    assert passes
    assert all(torch.equal(*masks) for masks in passes)


def test_passes_without_checkpointing_overlap_from_the_second_batch_on():
    barrier = threading.Barrier(2, timeout=60)

    def meet(model, batch):
        if hasattr(model, "has_started"):
            barrier.wait()
        model.has_started = True
        return nn.functional.dropout(loss(model, batch), 0.1)

    assert core.train(make_model(), meet, make_batches(6), core.sync_sgd, workers=2).has_started


def test_callback_may_wait_for_other_workers_while_passes_take_turns():
    def layerwise_sync_sgd(run):
        def worker(replica):
            def on_layer(view, layer, grads):
                run.write(view, layer, run.all_reduce(replica.worker, grads))

            view = run.view(replica, on_layer)
            for batch in run.rounds(replica.worker):
                view.backward(view.forward(batch))

        return [partial(worker, run.replica(index)) for index in range(run.workers)]

    def checkpointed_loss(model, batch):
        return checkpoint(loss, model, batch, use_reentrant=False)

    trained = core.train(make_model(), checkpointed_loss, make_batches(), layerwise_sync_sgd, workers=2)
    assert_equal_weights(trained, core.train(make_model(), loss, make_batches(), core.sync_sgd, workers=2))
