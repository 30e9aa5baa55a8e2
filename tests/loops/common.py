"""Models, data and reference optimizers for the tests of custom training loops."""

import copy
from functools import partial

import torch
import torch.nn.functional as F
from torch import nn

import minilayup as lu

NESTEROV = {"lr": 0.1, "momentum": 0.9, "nesterov": True, "weight_decay": 0.01}
OPTIMIZERS = {  # Each rule with its torch.optim equivalent.
    "sgd": (lu.rules.SGD(lr=0.1), partial(torch.optim.SGD, lr=0.1)),
    "momentum": (lu.rules.SGD(lr=0.1, momentum=0.9), partial(torch.optim.SGD, lr=0.1, momentum=0.9)),
    "nesterov": (lu.rules.SGD(**NESTEROV), partial(torch.optim.SGD, **NESTEROV)),
    "adamw": (lu.rules.AdamW(lr=0.01), partial(torch.optim.AdamW, lr=0.01)),
}


def make_mlp(outputs=4):
    return nn.Sequential(nn.Linear(12, 16), nn.Tanh(), nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, outputs))


def make_twins(make_model=make_mlp):
    """Return two models with the same seeded weights."""
    torch.manual_seed(0)
    model = make_model()
    return model, copy.deepcopy(model)


def make_batches(count=12, size=8):
    """Return the same random ``(inputs, labels)`` batches on every call."""
    rng = torch.Generator().manual_seed(0)
    return [(torch.randn(size, 12, generator=rng), torch.randint(4, (size,), generator=rng)) for _ in range(count)]


def compute_loss(model, x, y):
    return F.cross_entropy(model(x), y)


def train(model, batches, loss=compute_loss, optimizer=None, micro_batches=1):
    """Run a backward pass on each batch, and step the optimizer if there is one."""
    for count, (x, y) in enumerate(batches, start=1):
        loss(model, x, y).backward()
        if optimizer is not None and count % micro_batches == 0:
            optimizer.step()
            optimizer.zero_grad()


def assert_same_weights(model, reference, atol=0):
    """Assert that two models have the same parameters and buffers, including their dtypes."""
    torch.testing.assert_close(model.state_dict(), reference.state_dict(), rtol=0, atol=atol)
