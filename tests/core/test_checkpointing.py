"""Activation checkpointing recomputes the dropout masks of the forward pass, or is an error."""

import itertools
import threading
from functools import partial
from unittest.mock import Mock

import pytest
import torch
import torch.nn.functional as F
from core_cases import assert_equal_weights, every_method, loss, make_batches, make_model
from dropout_masks import MaskRecorder, reentrant_or_not
from torch import nn
from torch.utils.checkpoint import checkpoint

from minilayup import core
from minilayup.core.support.checkpointing import RewindGuard


@every_method
@reentrant_or_not
def test_recomputed_dropout_has_the_mask_of_the_forward_pass(use_reentrant, method, workers):
    def load():
        for batch in make_batches():
            torch.rand(20_000)  # Like an augmentation.
            yield batch

    recorder = MaskRecorder(loss, use_reentrant)
    core.train(make_model(), recorder, load(), method, workers=workers)
    assert recorder.count_pairs() == (24, 0)


@every_method
@reentrant_or_not
@pytest.mark.parametrize("calls", [range(12, 24), [12]], ids=["late", "once"])
def test_late_checkpointing_is_an_error_before_any_wrong_mask(calls, use_reentrant, method, workers):
    recorder = MaskRecorder(loss, use_reentrant, calls=calls)
    with pytest.raises(RuntimeError, match=r"Activation checkpointing .* preserve_rng_state=False"):
        core.train(make_model(), recorder, make_batches(), method, workers=workers)
    assert recorder.count_pairs() == (0, 0)


@reentrant_or_not
def test_rejected_recomputation_never_sets_the_rng(use_reentrant, monkeypatch):
    """Even a state that was current a moment ago is a rewind if another thread has drawn numbers since."""
    generator = Mock(wraps=torch.default_generator)
    monkeypatch.setattr(torch.random, "default_generator", generator)
    value = checkpoint(F.dropout, torch.ones(8, requires_grad=True), use_reentrant=use_reentrant).sum()
    with pytest.raises(RuntimeError, match="about to rewind the RNG"), RewindGuard(value.device):
        value.backward()
    generator.get_state.assert_called()
    generator.set_state.assert_not_called()


@reentrant_or_not
def test_late_checkpointing_works_with_one_thread(use_reentrant):
    recorder = MaskRecorder(loss, use_reentrant, calls=range(12, 24))
    core.train(make_model(), recorder, make_batches(), core.layup)
    assert recorder.count_pairs() == (12, 0)


@reentrant_or_not
@pytest.mark.parametrize("has_other_draws", [False, True])
def test_late_checkpointing_without_dropout_changes_nothing(has_other_draws, use_reentrant):
    calls = itertools.count()

    def late_loss(model, batch):
        hidden = model[0](batch[0])
        if has_other_draws:
            torch.rand(1)
        if next(calls) < 6:
            return F.cross_entropy(model[1:](hidden), batch[1])
        options = {"use_reentrant": use_reentrant, "preserve_rng_state": not has_other_draws}
        return F.cross_entropy(checkpoint(model[1:], hidden, **options), batch[1])

    trained = core.train(make_model(), late_loss, make_batches(), core.sync_sgd, workers=2)
    assert_equal_weights(trained, core.train(make_model(), loss, make_batches(), core.sync_sgd, workers=2))


def test_other_saved_tensor_hooks_and_rewinds_are_not_checkpointing():
    def rewind(grad):
        with torch.random.fork_rng(devices=[]):
            torch.rand(1)

    def offloading_loss(model, batch):
        with torch.autograd.graph.save_on_cpu():
            value = loss(model, batch)
        value.register_hook(rewind)
        return value

    trained = core.train(make_model(), offloading_loss, make_batches(), core.sync_sgd, workers=2)
    assert_equal_weights(trained, core.train(make_model(), loss, make_batches(), core.sync_sgd, workers=2))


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
