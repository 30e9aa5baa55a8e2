"""A network that is frozen when a context begins is exchanged once it trains, or rejected before its first update."""

import copy
import warnings

import pytest
import torch
import torch.distributed as dist
from ranks import map_in_threads
from torch import nn, optim
from torch.nn.parallel import DistributedDataParallel

import minilayup as lu
from minilayup.gossip import EXCHANGES
from minilayup.loops import step_mode
from tests.loops.common import assert_same_weights, compute_loss, make_batches, make_twins, train
from tests.loops.test_context_memory import count_copies, make_model, open_and_train  # noqa: F401
from tests.loops.test_step_gossip import (
    MOMENTUM,
    UNIT_RATE,
    LocalHead,
    enter_ranks,
    flatten,
    get_values,
    make_zeros,
    raise_weights,
)

pytestmark = pytest.mark.filterwarnings("error::UserWarning", "ignore:Gossip skipped")


@pytest.fixture(autouse=True)
def wait_for_every_reply(monkeypatch):
    monkeypatch.setattr(step_mode, "WAIT_FRACTION", 1e6)


def use_all_parameters(model):
    return UNIT_RATE(model.parameters())


def freeze(models):
    return [model.requires_grad_(False) for model in models]


@pytest.mark.sampled
@pytest.mark.parametrize("average", [True, False])
@pytest.mark.parametrize("exchange", EXCHANGES)
def test_model_that_is_only_unfrozen_for_each_backward_pass_gossips_like_any_other(exchange, average, monkeypatch):
    def run(is_frozen):
        models = [make_twins()[0].requires_grad_(not is_frozen) for _ in range(3)]
        options = {"optimizer": lambda model: MOMENTUM(model.parameters()), "exchange": exchange, "average": average}
        with enter_ranks(monkeypatch, models, **options) as contexts:
            for rank, batch in zip([0, 1, 0, 1, 2] * 2, make_batches(10)):
                models[rank].zero_grad()
                compute_loss(models[rank].requires_grad_(True), *batch).backward()
                models[rank].requires_grad_(not is_frozen)
                contexts[rank].optimizers[0].step()
                contexts[rank]._group.transport.flush()
        return nn.ModuleList(models)

    assert_same_weights(run(is_frozen=True), run(is_frozen=False), atol=1e-6)


@pytest.mark.parametrize("probability", [0.0, 1.0])
def test_ranks_may_unfreeze_different_parameters_in_any_order(probability, monkeypatch):
    models = freeze(make_zeros(3))
    models[2].bias.requires_grad_(True)  # They may also differ on entry.
    with enter_ranks(monkeypatch, models, optimizer=use_all_parameters, probability=probability) as contexts:
        for rank, name in [(2, "bias"), (2, "weight"), (0, "weight"), (0, "bias")]:
            models[rank].requires_grad_(False).get_parameter(name).requires_grad_(True)
            raise_weights(models[rank], contexts[rank], 6)
    assert get_values(models) == [4, 4, 4]


@pytest.mark.parametrize("way", ["new group", "new optimizer", "closure"])
def test_unfrozen_parameter_is_exchanged_in_its_first_step(way, monkeypatch):
    def backward():
        (-4 * bias.requires_grad_(True).sum()).backward()
        bias.requires_grad_(False)

    models = make_zeros()
    for model in models:
        model.bias.requires_grad_(False)
    bias = models[0].bias
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE, average=False) as (context, _):
        optimizer = UNIT_RATE([bias]) if way == "new optimizer" else context.optimizers[0]
        if way != "new optimizer":
            optimizer.add_param_group({"params": [bias]})
        optimizer.step(backward if way == "closure" else backward())
        assert bias.tolist() == [2, 2]
    assert models[1].bias.tolist() == [2, 2]


def test_frozen_parameters_take_no_memory_and_no_traffic_until_they_train(count_copies, monkeypatch):  # noqa: F811
    models = freeze(make_model() for _ in range(2))
    for model in models:
        model[2].requires_grad_(True)
    contexts = open_and_train(monkeypatch, models, update="step", optimizer=use_all_parameters)
    map_in_threads(lambda context: context._group.mesh.barrier(None), contexts)  # No handler is running anymore.
    copies = count_copies()
    sent = [sum(context._group.transport.sent) for context in contexts]

    models[0][1].requires_grad_(True)
    contexts[0].optimizers[0].step()
    contexts[0]._group.transport.flush()
    map_in_threads(lambda context: context._group.mesh.barrier(None), contexts)
    later_copies = count_copies()
    map_in_threads(lambda context: context.__exit__(None, None, None), contexts)
    assert sent == [2, 2]
    assert [copies, later_copies, count_copies()] == pytest.approx([2 + 4 / 3, 2 + 8 / 3, 2], abs=0.05)


@pytest.mark.parametrize("obstacle", ["LocalHead", "changed from torch.float32"])
def test_parameter_that_no_bucket_can_exchange_is_rejected_before_its_update(obstacle, monkeypatch):
    models = freeze(make_zeros())
    exchange = LocalHead() if obstacle == "LocalHead" else "average"
    with enter_ranks(monkeypatch, models, optimizer=use_all_parameters, exchange=exchange) as (context, _):
        for model in models if exchange == "average" else ():
            model.double()
        with pytest.raises(lu.ArgumentError, match=obstacle):
            raise_weights(models[0].requires_grad_(True), context, 4)
    assert get_values(models) == [0, 0]


@pytest.mark.parametrize("update", ["layer", "block"])
@pytest.mark.parametrize("way", ["forward pass", "passed optimizer", "other optimizer"])
def test_other_modes_reject_an_unfrozen_parameter_before_its_update(way, update, monkeypatch):
    def make_optimizer(model):
        return UNIT_RATE(model.parameters() if way != "other optimizer" else [model.weight])

    model, _ = models = make_zeros()
    for each in models:
        each.bias.requires_grad_(False)
    with enter_ranks(monkeypatch, models, optimizer=make_optimizer, update=update) as (context, _):
        optimizer = UNIT_RATE([model.bias]) if way == "other optimizer" else context.optimizers[0]
        with pytest.raises(lu.ArgumentError, match=r"'bias'.*update='step'"):
            model.bias.requires_grad_(True)
            (model(torch.ones(4)) if way == "forward pass" else model.bias).sum().backward()
            model.bias.requires_grad_(False)
            optimizer.step()
    assert get_values(models) == [0, 0]


def test_gradient_from_before_the_context_does_not_train_a_frozen_parameter():
    model, reference = make_twins()
    train(model, make_batches(1))
    for each in (model, reference):
        each[0].requires_grad_(False)
    optimizer = MOMENTUM(model.parameters())
    with lu.layerwise(model, optimizer):
        train(model, make_batches(), optimizer=optimizer)
    train(reference, make_batches(), optimizer=MOMENTUM(reference.parameters()))
    assert_same_weights(model, reference)


STEPS = 12


def train_frozen_networks(is_ddp):
    """Train a head, a critic that is frozen in every ``step()``, and a backbone that is unfrozen layer by layer.

    The gradients ignore the weights. Gossip conserves the sum of the replicas, so their mean must be DDP's.
    """

    class Networks(nn.ModuleList):
        def forward(self, scale):
            return sum((1 + index) * scale * parameter.sum() for index, parameter in enumerate(self.parameters()))

    torch.manual_seed(0)
    head, critic, *backbone = model = Networks(nn.Linear(3, 3, dtype=torch.float64) for _ in range(5))
    initial = copy.deepcopy(model)
    optimizers = [optim.SGD(nn.ModuleList(part).parameters(), lr=0.01) for part in ([head, *backbone], [critic])]
    freeze([critic, *backbone])

    def step(number):
        backbone[2].requires_grad_(number >= 3)
        backbone[1].bias.requires_grad_(number >= STEPS + 5)
        critic.requires_grad_(True)
        model.zero_grad()
        # DDP only reduces the parameters that are trainable when it is created.
        forward = DistributedDataParallel(model) if is_ddp else model
        forward(1.0 + dist.get_rank() + number).backward()
        critic.requires_grad_(False)
        for optimizer in optimizers:
            optimizer.step()

    merges = []
    for epoch in range(2):
        if is_ddp:
            for index in range(STEPS):
                step(epoch * STEPS + index)
            continue
        with lu.layup(model, optimizers) as context:
            for index in range(STEPS):
                step(epoch * STEPS + index)
            context._group.transport.flush()
            context._group.mesh.barrier(None)
            layers = context._group.transport.replica.layers
            merges.append({name for layer in layers for name in layer.names if layer.version})
    assert flatten(backbone[0]).equal(flatten(initial[2]))
    assert backbone[1].weight.equal(initial[3].weight)
    return flatten(model), merges


def train_both():
    warnings.simplefilter("error", UserWarning)
    warnings.filterwarnings("ignore", "Gossip skipped")
    dist.init_process_group("gloo")
    return train_frozen_networks(is_ddp=True), train_frozen_networks(is_ddp=False)


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [2, 3])
def test_critic_and_gradually_unfrozen_backbone_end_with_the_weights_of_ddp(ranks):
    reports = lu.launch(train_both, ranks)
    for (expected, _), (weights, _) in reports:
        torch.testing.assert_close(weights, expected, rtol=0, atol=1e-10)
    trained = {f"{layer}.{name}" for layer in (0, 1, 4) for name in ("weight", "bias")}
    assert [merges for _, (_, merges) in reports] == [[trained, trained | {"3.bias"}]] * ranks
