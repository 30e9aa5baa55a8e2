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


def train_on_split_features(method, engine, optimizer, dtype=torch.float32):
    """Fit y = x1 + x2 on two shards that each have only one of the features. Return the weights before convergence."""
    x = torch.eye(2, dtype=dtype).repeat_interleave(32, 0)
    data = x, x.argmax(1)
    model = nn.Linear(2, 1, bias=False, dtype=dtype)
    nn.init.zeros_(model.weight)
    task = lu.Task(model, data, data, lambda model, batch: (model(batch[0]) - 1).square().mean(), skew=1.0)
    options = {"samples": 256, "batch_size": 8, "lr": 0.1, "progress": False}
    return lu.train(task, method, engine=engine, optimizer=optimizer, **options).model.weight.detach().float()


@pytest.mark.parametrize(
    "method",
    [lu.LayUp(2), lu.LayUp(2, "push-sum"), lu.LayUp(2, "cumulative"), lu.DiLoCo(2, 4), lu.LAPSGD(2, 2, 4)],
    ids=str,
)
def test_master_weights_train_like_the_stock_optimizer(method):
    actual, expected = (train_on_split_features(method, "virtual", cls) for cls in (MasterSGD, torch.optim.SGD))
    torch.testing.assert_close(actual, expected)


@pytest.mark.sampled
@pytest.mark.parametrize("engine", ["virtual", "threads", "processes", "torchrun"])
@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float32, 1e-6), (torch.bfloat16, 0.01)], ids=str)
def test_master_weights_keep_the_averages_on_every_engine(dtype, tolerance, engine):
    arguments = lu.LocalSGD(2, 4), engine, MasterSGD, dtype
    if engine == "torchrun":
        actual, _ = lu.launch(train_on_split_features, 2, *arguments)
    else:
        actual = train_on_split_features(*arguments)

    # In each of four rounds, one worker multiplies a weight's error by 0.8 four times, and the other leaves it.
    expected = 1 - ((0.8**4 + 1) / 2) ** 4
    torch.testing.assert_close(actual, torch.full((1, 2), expected), rtol=0, atol=tolerance)


@pytest.mark.parametrize("cls", [*OVERWRITING, ScaledMasterSGD])
@pytest.mark.parametrize("method", [lu.LayUp(1), lu.SyncSGD(2)], ids=str)
def test_methods_without_merges_match_torch_bitwise(method, cls):
    x = torch.randn(8, 9)  # Every batch has the same samples.
    data = x.repeat(24, 1), torch.zeros(192)
    model = make_model()
    task = lu.Task(model, data, data, lambda model, batch: model(batch[0]).square().mean())
    options = {"samples": 96 * method.workers, "batch_size": 8, "shuffle": False, "progress": False}
    actual = lu.train(task, method, optimizer=cls, engine="virtual", **options).model

    optimizer = cls(model.parameters())
    for _ in range(12):
        optimizer.zero_grad()
        task.loss(model, [x]).backward()
        optimizer.step()
    assert_same_weights(actual, model)
