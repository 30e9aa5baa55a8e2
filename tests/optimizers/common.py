"""A model and update loops with random gradients, for comparing a `Rule` with ``torch.optim``."""

import copy

import torch
from torch import nn

from minilayup.weights.memory import Memory
from minilayup.weights.replica import Replica


def make_model():
    """Create a model with a block, a tied weight and a frozen parameter."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(9, 9), nn.Sequential(nn.LayerNorm(9), nn.Linear(9, 9)), nn.Linear(9, 3))
    model[1][1].weight = model[0].weight
    model[0].bias.requires_grad_(False)
    return model


def select(model, dim):
    return [parameter for parameter in model.parameters() if parameter.dim() == dim]


def muon_with_adamw(model):
    return [torch.optim.Muon(select(model, 2), lr=0.02), torch.optim.AdamW(select(model, 1), lr=0.003)]


def two_groups(model, lr=0.01):
    exempt = {"params": select(model, 1), "weight_decay": 0, "lr": lr / 4}
    return torch.optim.AdamW([{"params": select(model, 2)}, exempt], lr=lr, weight_decay=0.1)


def draw_gradients(model, step, sparse=()):
    """Return contiguous gradients by name. The last bias is unused in every third step."""
    generator = torch.Generator().manual_seed(step)
    grads = {}
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and (name != "2.bias" or step % 3 != 1):
            grad = torch.randn(parameter.shape, dtype=parameter.dtype, generator=generator)
            grads[name] = grad.to_sparse(1) if name in sparse else grad
    return grads


def train_plain(model, optimizers, steps=range(6), scheduler=None, sparse=()):
    """Update a model with ``torch.optim`` and return it."""
    optimizers = optimizers if isinstance(optimizers, list) else [optimizers]
    schedulers = [scheduler(optimizer) for optimizer in optimizers if scheduler]
    for step in steps:
        model.zero_grad()
        for name, grad in draw_gradients(model, step, sparse).items():
            parameter = model.get_parameter(name)
            parameter.grad = grad if grad.is_sparse else torch.empty_like(parameter).copy_(grad)
        for item in (*optimizers, *schedulers):
            item.step()
    return model


def make_replica(model, rule, **options):
    """Return a replica of a copy of the model, with optimizer state, and its memory."""
    memory = Memory()
    replica = Replica(copy.deepcopy(model), memory=memory, **options)
    for layer in replica.layers:
        layer.state = rule.begin(layer, memory)
    return replica, memory


def train_with_rule(model, rule, steps=range(6), layers="module", sparse=()):
    """Update a copy of a model and return it. Steps alternate between `step_all` and `step`, across a checkpoint."""
    rule = rule.for_sparse(sparse)
    replica, memory = make_replica(model, rule, layers=layers)
    for step in steps:
        if step == 3:
            saved = memory.save()
            replica, memory = make_replica(model, rule, layers=layers)
            memory.load(saved)

        by_name = draw_gradients(model, step, sparse)
        grads = [[by_name.get(name) for name in layer.names] for layer in replica.layers]
        current = rule.at(step)
        if step % 2 == 0:
            current.step_all(replica.layers, grads, current.lr)
        else:
            for layer in reversed(replica.layers):
                current.step(layer, grads[layer.index], current.lr)

        for name, grad in draw_gradients(model, step).items():
            assert torch.equal(by_name[name].to_dense(), grad), "Workers share gradients, so they must not change."
    return replica.module


def assert_same_weights(actual, expected, atol=0):
    torch.testing.assert_close(actual.state_dict(), expected.state_dict(), rtol=0, atol=atol, check_device=False)
