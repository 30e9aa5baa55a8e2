"""Views share a replica's weights, but not their gradients."""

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
    make_replica,
    sequence_loss,
)
from torch import nn

from minilayup import core
from minilayup.core.view import View


def make_view(replica, **options):
    """Return a view, and a dict that receives its gradients by layer name."""
    received = {}

    def on_layer(view, layer, grads):
        received[layer.name] = grads

    return View(replica, loss, on_layer, **options), received


def compute_plain_gradients(batch):
    model = make_model()
    loss(model, batch).backward()
    return {"0": [model[0].weight.grad, model[0].bias.grad], "2": [model[2].weight.grad, model[2].bias.grad]}


@pytest.mark.parametrize("weights", ["live", "stashed"])
def test_forward_pass_reads_the_newest_weights(weights):
    replica = make_replica()
    view, _ = make_view(replica, weights=weights)
    (batch,) = make_batches(1)
    replica.layers[0].flat.add_(1)
    assert view.forward(batch) == loss(replica.module, batch)


def test_two_batches_in_flight_have_separate_gradients():
    replica = make_replica()
    first, first_grads = make_view(replica)
    second, second_grads = make_view(replica)
    batches = make_batches(2)

    first_loss = first.forward(batches[0])
    second.backward(second.forward(batches[1]))
    assert first_grads == {}
    first.backward(first_loss)
    torch.testing.assert_close(first_grads, compute_plain_gradients(batches[0]))
    torch.testing.assert_close(second_grads, compute_plain_gradients(batches[1]))


@pytest.mark.parametrize(("weights", "factor"), [("live", 2), ("stashed", 1)])
def test_weights_may_change_between_forward_and_backward(weights, factor):
    replica = make_replica()
    view, grads = make_view(replica, weights=weights)
    (batch,) = make_batches(1)

    value = view.forward(batch)
    replica.layers[1].flat.mul_(2)  # The first layer's gradients pass through these weights.
    view.backward(value)
    torch.testing.assert_close(grads["0"], [factor * grad for grad in compute_plain_gradients(batch)["0"]])


# The forward pass must leave its tensors in the replica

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
