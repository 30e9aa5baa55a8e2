"""The result has the state that the forward passes of worker 0 have left, as in plain PyTorch."""

import copy
import functools

import pytest
import stateful
import torch
from recipes import BATCH, X, Y, assert_same, loss, train_plain
from stateful import Quantizer, create_model, describe, replay

from minilayup import core

BATCHES = list(zip(X.split(BATCH), Y.split(BATCH)))
INPUTS = X.split(BATCH)
FUNCTIONS = [function for function in stateful.FUNCTIONS if function is not stateful.generators]


@pytest.mark.parametrize("function", FUNCTIONS, ids=lambda function: function.__name__)
def test_one_worker_matches_plain_pytorch(function):
    expected = train_plain(lambda: create_model(function))
    torch.manual_seed(0)
    trained = core.train(create_model(function), loss, BATCHES, core.layup)
    assert describe(trained) == describe(expected)
    assert_same(trained, expected)


def test_result_has_the_state_of_worker_0():
    trained = core.train(create_model(*FUNCTIONS), loss, BATCHES, core.sync_sgd, workers=2)
    assert describe(trained) == replay(FUNCTIONS, INPUTS[::2])


def test_forward_thread_takes_its_state_from_view_to_view():
    assert describe(core.train(create_model(*FUNCTIONS), loss, BATCHES, core.pd_asgd)) == replay(FUNCTIONS, INPUTS)


def test_forward_threads_do_not_share_containers():
    def collect(model, batch):
        model[0].log.append(batch)
        value = loss(model, batch)
        assert model[0].log.pop() is batch
        return value

    method = functools.partial(core.pd_asgd, forward=3)
    assert core.train(create_model(stateful.attribute), collect, BATCHES * 5, method)[0].log == []


def test_only_the_statistics_of_normalization_layers_are_averaged():
    trained = core.train(Quantizer(), loss, BATCHES, core.sync_sgd, workers=2)
    assert torch.equal(trained.running_mean, INPUTS[0])
    torch.testing.assert_close(trained.norm.running_mean, X[-2 * BATCH :].mean(0))


def test_model_of_a_learning_curve_has_its_own_buffers_and_shares_the_items_of_a_log():
    models = []
    model = create_model(stateful.buffer_in_place, stateful.log)
    trained = core.train(model, loss, BATCHES, core.layup, on_batch=lambda _, run: models.append(run.average()))
    assert describe(models[5]) == replay([stateful.buffer_in_place, stateful.log], INPUTS[:5])
    assert models[5][1].log[0] is trained[1].log[0]


def test_result_with_a_stored_activation_can_be_copied():
    def store(model, batch):
        model.logits = model(batch[0])
        return model.logits.square().mean()

    assert copy.deepcopy(core.train(create_model(), store, BATCHES, core.layup)).logits.shape == (BATCH, 3)
