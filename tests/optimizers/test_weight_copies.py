"""An optimizer's copy of the weights follows the changes that others make to the weights."""

import copy

import pytest
import torch
from torch import nn

import minilayup as lu
from minilayup.optimizers import resolve_optimizer

from .common import assert_same_weights, draw_gradients, make_model, make_replica, train_plain
from .copying_optimizers import NOT_OVERWRITING, OVERWRITING, MasterSGD, ScaledMasterSGD, ScheduleFreeSGD


def step(rule, replica, index):
    grads = draw_gradients(replica.module, index)
    rule.step_all(replica.layers, [[grads.get(name) for name in layer.names] for layer in replica.layers], rule.lr)


def merge(model):
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data.add_(1)


@pytest.mark.parametrize("trained_steps", [0, 3])
@pytest.mark.parametrize("cls", OVERWRITING)
def test_merges_shift_the_whole_trajectory(cls, trained_steps):
    expected = make_model()
    optimizer = cls(expected.parameters())
    train_plain(expected, optimizer, range(trained_steps))
    rule = resolve_optimizer(expected, optimizer=optimizer, is_merged=True)
    replica, memory = make_replica(expected, rule)

    for index in range(trained_steps, 20):
        merge(replica.module)
        if index == 9:  # The checkpoint is written between a merge and the next step.
            saved = memory.save()
            replica, memory = make_replica(expected, rule)
            memory.load(saved)
        step(rule, replica, index)

    train_plain(expected, optimizer, range(trained_steps, 20))
    for _ in range(trained_steps, 20):
        merge(expected)
    assert_same_weights(replica.module, expected, atol=1e-4)


def test_merge_that_arrives_during_a_step_is_kept(monkeypatch):
    model = nn.Linear(2, 2, bias=False)
    rule = resolve_optimizer(model, optimizer=MasterSGD, lr=0.0, is_merged=True)
    replica, _ = make_replica(model, rule)
    update = MasterSGD.update
    monkeypatch.setattr(MasterSGD, "update", lambda *arguments: (merge(replica.module), update(*arguments)))
    for index in range(3):
        step(rule, replica, index)
    torch.testing.assert_close(replica.module.weight, model.weight + 3)


def test_master_weights_keep_steps_that_bfloat16_would_round_away():
    model = nn.Linear(1, 1, bias=False, dtype=torch.bfloat16)
    nn.init.ones_(model.weight)
    rule = resolve_optimizer(model, optimizer=MasterSGD, lr=2**-10, is_merged=True)
    replica, _ = make_replica(model, rule)
    for index in range(256):
        if index == 101:
            merge(replica.module)
        rule.step(replica.layers[0], [torch.ones_like(model.weight)], rule.lr)
    assert replica.module.weight.item() == 1 + 1 - 256 * 2**-10


@pytest.mark.parametrize("cls", [*NOT_OVERWRITING, torch.optim.ASGD, torch.optim.AdamW])
def test_other_optimizers_match_torch_bitwise_between_merges(cls):
    expected = make_model()
    rule = resolve_optimizer(expected, optimizer=cls, is_merged=True)
    replica, _ = make_replica(expected, rule)
    optimizer = cls(expected.parameters())
    for index in range(12):
        step(rule, replica, index)
        train_plain(expected, optimizer, [index])
        merge(replica.module)
        merge(expected)
    assert_same_weights(replica.module, expected)


def test_checkpoint_with_the_copies_themselves_resumes():
    model = make_model()
    rules = [resolve_optimizer(model, optimizer=ScheduleFreeSGD, is_merged=flag) for flag in (False, True)]
    (old, old_memory), (new, new_memory) = (make_replica(model, rule) for rule in rules)
    for index in range(3):
        step(rules[0], old, index)
    new_memory.load(old_memory.save())
    for index in range(3, 6):
        step(rules[1], new, index)
    expected = copy.deepcopy(model)
    assert_same_weights(new.module, train_plain(expected, ScheduleFreeSGD(expected.parameters())), atol=1e-5)


def test_unrecognizable_copy_is_rejected_only_if_it_would_undo_merges():
    model = make_model()
    make_replica(model, resolve_optimizer(model, optimizer=ScaledMasterSGD))
    with pytest.raises(lu.ArgumentError, match="ScaledMasterSGD overwrites the weights from its state"):
        make_replica(model, resolve_optimizer(model, optimizer=ScaledMasterSGD, is_merged=True))
