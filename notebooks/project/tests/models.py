"""Models and batches for the tests."""

import torch
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.utils._python_dispatch import TorchDispatchMode


class Pause(nn.Module):
    """An identity layer that calls ``on_backward`` when the backward pass reaches it."""

    def __init__(self):
        super().__init__()
        self.on_backward = lambda: None

    def forward(self, inputs):
        outputs = inputs.clone()
        outputs.register_hook(lambda grad: self.on_backward() and None)
        return outputs


class PausedWrite(TorchDispatchMode):
    """A context that calls ``on_write(tensor)`` inside this thread's first in-place operation on a model's weights."""

    def __init__(self, model, on_write):
        super().__init__()
        self.storages = [parameter.untyped_storage() for parameter in model.parameters()]
        self.on_write = on_write

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if operation.namespace == "aten" and operation._schema.is_mutable:
            written = kwargs["out"] if "out" in kwargs else args[0]
            for tensor in written if isinstance(written, list) else [written]:
                if any(tensor.untyped_storage().data_ptr() == storage.data_ptr() for storage in self.storages):
                    self.storages = []
                    self.on_write(tensor)
        return operation(*args, **kwargs)


def make_mlp(seed, width=8):
    """Return a classifier whose layer 1 is a `Pause`. The backward pass reaches it after all layers but the first."""
    torch.manual_seed(seed)
    hidden = [module for _ in range(3) for module in (nn.Linear(width, width), nn.Tanh())]
    return nn.Sequential(nn.Linear(5, width), Pause(), *hidden, nn.Linear(width, 3))


def make_irregular_mlp(seed):
    """Return a classifier with a frozen weight, and a weight that two layers share."""
    model = make_mlp(seed)
    model[2].weight.requires_grad_(False)
    model[6].weight = model[4].weight
    return model


def make_batches(rank, steps):
    generator = torch.Generator().manual_seed(rank)
    return [(torch.randn(6, 5, generator=generator), torch.randint(3, (6,), generator=generator)) for _ in range(steps)]


def flatten(model):
    """Return a copy of all weights as one vector."""
    return parameters_to_vector(model.parameters()).detach()


class Counter(nn.Module):
    """A model whose weights count steps: all start at 0, and a step with `count` adds the same amount to each."""

    def __init__(self, size=4):
        super().__init__()
        self.layers = nn.ParameterList(torch.zeros(size) for _ in range(3))

    def forward(self, amount):
        return -amount * sum(layer.sum() for layer in self.layers)

    @staticmethod
    def loss_fn(outputs, targets):
        return outputs


def count(trainer, amount=1.0):
    """Take a step that adds ``amount`` to every weight of a `Counter`, given lr=1 and no momentum."""
    trainer.step(torch.tensor(amount), torch.tensor(0.0))
