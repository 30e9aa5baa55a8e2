"""Views share a replica's weights, but not their gradients."""

import pytest
import torch
from core_cases import (
    loss,
    make_batches,
    make_model,
    make_replica,
)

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
