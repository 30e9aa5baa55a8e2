"""Pickling of objects whose tensors travel through shared memory."""

import pickle
from multiprocessing.reduction import ForkingPickler

import torch
from torch import nn

from minilayup.runtime.engines.shared_payload import SharedPayload


def test_payload_preserves_values_dtypes_and_aliasing():
    base = torch.randn(5, 4)
    layer = nn.Linear(4, 4).requires_grad_(False)
    layer.tied = layer.weight
    layer.scale = nn.Parameter(torch.randn(3, dtype=torch.complex64))
    sent = {
        "views": [base, base.t(), base[1:3]],
        "layer": layer,
        "many": [torch.full((k % 3,), k, dtype=torch.int16) for k in range(300)],
        "bytes": b"x",
        "flag": torch.tensor(True),
    }

    received = pickle.loads(ForkingPickler.dumps(SharedPayload(sent))).open()

    assert received["flag"]
    assert received["bytes"] == b"x"
    torch.testing.assert_close(received["many"], sent["many"], rtol=0, atol=0)

    received_layer = received["layer"]
    torch.testing.assert_close(received_layer.state_dict(), layer.state_dict(), rtol=0, atol=0)
    assert received_layer.tied is received_layer.weight
    assert not received_layer.weight.requires_grad
    assert isinstance(received_layer.scale, nn.Parameter)
    assert received_layer.scale.requires_grad

    full, transposed, sliced = received["views"]
    full += 1  # all three must still share one storage
    assert torch.equal(transposed, full.t())
    assert transposed.stride() == base.t().stride()
    assert torch.equal(sliced, full[1:3])
