"""The parameters of a view stay in the replica, and keep their hooks."""

import copy
import itertools
import pickle

import pytest
import torch
from core_cases import (
    SEQUENCES,
    Recurrent,
    encode,
    every_method,
    loss,
    make_batches,
    make_model,
    sequence_loss,
)
from torch import nn

from minilayup import core

MOVES = {
    "data": lambda layer: setattr(layer.weight, "data", layer.weight.data.renorm(2, 0, 0.5)),
    "set_": torch.no_grad()(lambda layer: layer.weight.set_(layer.weight.clone())),
    "parameter": lambda layer: setattr(layer, "weight", nn.Parameter(layer.weight.data)),
}


def assert_matches_plain_sgd(model, loss, batches):
    expected = copy.deepcopy(model)
    optimizer = torch.optim.SGD(expected.parameters(), lr=0.1)
    for batch in batches:
        optimizer.zero_grad()
        loss(expected, batch).backward()
        optimizer.step()
    trained = core.train(model, loss, batches, core.layup, lr=0.1)
    torch.testing.assert_close(trained.state_dict(), expected.state_dict(), rtol=0, atol=0)
    return trained


@every_method
@pytest.mark.parametrize("move", MOVES)
def test_parameter_that_moves_in_any_batch_is_an_error(move, method, workers):
    calls = itertools.count()

    def moving_loss(model, batch):
        if next(calls) == 9:
            MOVES[move](model[0])
        return loss(model, batch)

    with pytest.raises(RuntimeError, match=r"moved Linear\.weight .* in place"):
        core.train(make_model(), moving_loss, make_batches(), method, workers=workers)


def test_replaced_buffer_matches_plain_sgd():
    model = make_model()
    model.register_buffer("count", torch.zeros(()))
    model.register_forward_hook(lambda module, *_: setattr(module, "count", module.count + 1))
    assert assert_matches_plain_sgd(model, loss, make_batches(2)).count == 2


def test_changes_in_place_match_plain_sgd():
    def constrained_loss(model, batch):
        model[0].weight.data.copy_(model[0].weight.data.renorm(2, 0, 0.5))
        model.count += 1
        return loss(model, batch)

    model = make_model()
    model.register_buffer("count", torch.zeros(()))
    assert_matches_plain_sgd(model, constrained_loss, make_batches())


def test_lstm_that_flattens_its_parameters_trains_on_encoded_batches(monkeypatch):
    @torch.no_grad()
    def flatten_as_cudnn_does(self):
        for weight in self.parameters():
            weight.set_(weight.clone())

    monkeypatch.setattr(nn.RNNBase, "flatten_parameters", flatten_as_cudnn_does)
    trained = assert_matches_plain_sgd(Recurrent(), sequence_loss, [encode(SEQUENCES)] * 4)
    assert trained.flatten_parameters.__func__ is flatten_as_cudnn_does


def test_lstm_can_be_saved_during_core_train():
    def saving_loss(model, batch):
        torch.testing.assert_close(pickle.loads(pickle.dumps(model)).state_dict(), model.state_dict())
        return sequence_loss(model, batch)

    assert_matches_plain_sgd(Recurrent(), saving_loss, [encode(SEQUENCES)])


def test_shallow_copy_of_an_lstm_outlives_its_view():
    copies = []

    def copying_loss(model, batch):
        copies.append(copy.copy(model))
        return sequence_loss(model, batch)

    core.train(Recurrent(), copying_loss, [encode(SEQUENCES)], core.layup)
    restored = pickle.loads(pickle.dumps(copies[0]))
    assert sequence_loss(restored, encode(SEQUENCES)) == sequence_loss(copies[0], encode(SEQUENCES))


@every_method
def test_gradient_hook_of_the_user_keeps_pruned_weights_at_zero(method, workers):
    model = make_model()
    mask = torch.rand_like(model[0].weight) < 0.5
    model[0].weight.data *= mask
    model[0].weight.register_hook(lambda grad: grad * mask)
    trained = core.train(model, loss, make_batches(), method, workers=workers)
    assert not trained[0].weight[~mask].any()
    assert not torch.equal(trained[0].weight, model[0].weight)
