"""Modifying a model inside `lu.layerwise` has the same effect as with ``torch.optim``."""

import copy

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import minilayup as lu
from tests.loops.common import OPTIMIZERS, assert_same_weights, compute_loss, make_batches, make_mlp, train


def unfreeze(model, step):
    model[0].requires_grad_(step >= 4)


def train_head_then_body_then_all(model, step):
    model[:-1].requires_grad_(step >= 4)
    model[-1].requires_grad_(step < 4 or step >= 8)


def freeze_temporarily(model, step):
    model[2].requires_grad_(step not in (4, 5, 6))


def clamp(model, step):
    for parameter in model.parameters():
        parameter.data = parameter.data.clamp(-0.2, 0.2)


def transpose(model, step):
    model[2].weight.data = model[2].weight.data.t()


def swap_biases(model, step):
    model[0].bias.data, model[2].bias.data = model[2].bias.data, model[0].bias.data


def convert_to_double(model, step):
    if step == 5:
        model.double()


def load_state_dict(model, step):
    if step == 5:
        model.load_state_dict({name: tensor / 2 for name, tensor in model.state_dict().items()})


MODIFICATIONS = [
    unfreeze,
    train_head_then_body_then_all,
    freeze_temporarily,
    clamp,
    transpose,
    swap_biases,
    convert_to_double,
    load_state_dict,
]


@pytest.mark.sampled
@pytest.mark.parametrize("modify", MODIFICATIONS)
@pytest.mark.parametrize("optimizer_name", ["sgd", "momentum", "adamw"])
@pytest.mark.parametrize("micro_batches", [1, 2])
def test_modification_between_steps_matches_torch_optim(modify, optimizer_name, micro_batches):
    if optimizer_name == "adamw" and modify is convert_to_double:
        pytest.skip("Unlike lu.rules.AdamW, torch.optim.AdamW cannot continue after a dtype change.")

    def modify_before_each_step(model):
        for index, (x, y) in enumerate(make_batches(24)):
            if index % micro_batches == 0:
                modify(model, step=index // micro_batches)
            yield x.to(model[0].weight.dtype), y

    torch.manual_seed(0)
    model = make_mlp()
    reference = copy.deepcopy(model)
    rule, make_optimizer = OPTIMIZERS[optimizer_name]
    optimizer = make_optimizer(reference.parameters())

    modify(model, step=0)
    with lu.layerwise(model, rule, micro_batches=micro_batches) as context:
        train(model, modify_before_each_step(model))
    modify(reference, step=0)
    train(reference, modify_before_each_step(reference), optimizer=optimizer, micro_batches=micro_batches)

    assert context.steps == 24 // micro_batches
    assert_same_weights(model, reference, atol=1e-5)


def test_weights_assigned_after_the_forward_pass_are_updated():
    model = make_mlp()
    [(x, y)] = make_batches(1)
    with lu.layerwise(model):
        loss = compute_loss(model, x, y)
        model[-1].weight.data = torch.ones(4, 16)
        loss.backward()
        assert 0 < (model[-1].weight - 1).abs().max() < 0.5


def test_replaced_head_is_trained():
    model = make_mlp()
    with lu.layerwise(model):
        train(model, make_batches(1))
        model[-1] = nn.Linear(16, 4)
        initial_weight = model[-1].weight.detach().clone()
        train(model, make_batches(1))
    assert not torch.equal(model[-1].weight, initial_weight)


def test_functional_call_does_not_rebuild_the_replica():
    model = make_mlp()
    [(x, y)] = make_batches(1)
    with lu.layerwise(model) as context:
        replica = context._replica
        substitutes = {name: parameter * 2 for name, parameter in model.named_parameters()}
        F.cross_entropy(torch.func.functional_call(model, substitutes, (x,)), y).backward()
        assert context.steps == 1
        assert context._replica is replica
