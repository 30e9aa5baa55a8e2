"""Views share the weights of their replica, or stash them."""

import pytest
import torch

from minilayup.runtime.scheduling.budget import Batch
from minilayup.runtime.view import View
from minilayup.weights.replica import Replica


@pytest.mark.parametrize("weights", ["live", "stashed"])
def test_only_live_view_sees_updates_after_forward(weights):
    replica = Replica(torch.nn.Linear(2, 1))
    view = View(replica, loss=lambda module, x: module(x).sum(), on_layer=lambda *_: None, weights=weights)

    view.forward(Batch(index=0, samples=0, data=torch.ones(2)))
    replica.layers[0].flat.add_(1.0)

    assert view.stashed == (weights == "stashed")
    assert view.module.weight is not replica.module.weight
    assert torch.equal(view.module.weight, replica.module.weight) == (weights == "live")
