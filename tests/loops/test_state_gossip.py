"""No trained weight escapes gossip, whichever optimizer steps it or keeps a copy of it."""

import copy
import math

import pytest
import torch
import torch.distributed as dist
from torch import nn, optim

import minilayup as lu
from minilayup.loops.state_gossip import StateGossip
from minilayup.runtime.network.mesh import Mesh
from minilayup.runtime.network.sockets import FrameType
from tests.loops.test_step_gossip import (
    UNIT_RATE,
    ScheduleFree,
    enter_ranks,
    get_values,
    make_zeros,
    raise_weights,
    take_step,
    wait_for_every_reply,  # noqa: F401
)

pytestmark = pytest.mark.filterwarnings("error::UserWarning", "ignore:Gossip skipped")


class Master(optim.Optimizer):
    """SGD on master weights, which it creates in the first step."""

    def __init__(self, params, lr=1.0):
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self):
        for weight in self.param_groups[0]["params"]:
            master = self.state[weight].setdefault("master", weight.float().clone())
            weight.copy_(master.sub_(self.param_groups[0]["lr"] * weight.grad))


class OwnAdam(optim.Adam):
    pass


class Wrapper(optim.Optimizer):
    """A wrapper that shows the state of its optimizer, as Accelerate's does."""

    def __init__(self, params):
        self.optimizer = optim.Adam(params)
        self.state, self.param_groups, self.defaults = (
            vars(self.optimizer)[key] for key in ("state", "param_groups", "defaults")
        )

    def step(self):
        self.optimizer.step()


def step_and_flush(model, context, amount):
    raise_weights(model, context, amount)
    context._state.flush()


@pytest.mark.parametrize("update", ["step", "layer"])
@pytest.mark.parametrize("is_exchanged", [True, False], ids=["exchanged", "control"])
def test_master_weights_keep_the_merges(is_exchanged, update, monkeypatch):
    if not is_exchanged:
        monkeypatch.setattr(StateGossip, "add", lambda self, optimizer: None)
    models = make_zeros()
    with enter_ranks(monkeypatch, models, optimizer=Master, update=update, average=False) as contexts:
        for rank, amount in ((0, 0), (1, 0), (0, 8), *6 * [(1, 0), (0, 0)]):
            step_and_flush(models[rank], contexts[rank], amount)
    masters = [context.optimizers[0].state[model.bias]["master"][0] for model, context in zip(models, contexts)]
    assert masters == ([4, 4] if is_exchanged else [8, 0])


def test_ranks_start_from_the_first_ranks_master_weights(monkeypatch):
    def make_optimizer(model):
        optimizer = Master(model.parameters())
        optimizer.state.update({weight: {"master": weight.detach().clone()} for weight in model.parameters()})
        return optimizer

    models = [nn.Linear(4, 2) for _ in range(2)]
    expected = models[0].weight.detach().clone()
    with enter_ranks(monkeypatch, models, optimizer=make_optimizer) as contexts:
        step_and_flush(models[1], contexts[1], 0)
    assert all(model.weight.equal(expected) for model in models)


@pytest.mark.parametrize(("kind", "is_sent"), [(optim.Adam, False), (Wrapper, False), (OwnAdam, True)])
def test_stock_optimizers_send_no_state(kind, is_sent, monkeypatch):
    kinds, send = set(), Mesh.send
    monkeypatch.setattr(Mesh, "send", lambda mesh, peer, frame: (kinds.add(frame.kind), send(mesh, peer, frame)))
    models = make_zeros()
    with enter_ranks(monkeypatch, models, optimizer=lambda model: kind(model.parameters())) as contexts:
        for model, context, amount in zip(models, contexts, (1, 2)):
            step_and_flush(model, context, amount)
    first, second = (context.optimizers[0].state[model.bias]["exp_avg"] for model, context in zip(models, contexts))
    assert (FrameType.STATE in kinds) == first.equal(second) == is_sent


def test_merges_do_not_make_a_variance_negative_that_has_decayed_since(monkeypatch):
    models = [nn.Linear(4, 2) for _ in range(2)]
    with enter_ranks(
        monkeypatch, models, optimizer=lambda model: OwnAdam(model.parameters(), betas=(0.1, 0.1))
    ) as contexts:
        for rank, amount in ((0, 1), (1, 0), (1, 0), (1, 0), (0, 0), (0, 0)):
            step_and_flush(models[rank], contexts[rank], amount)
            assert all((state["exp_avg_sq"] >= 0).all() for state in contexts[rank].optimizers[0].state.values())
    assert models[0].weight.isfinite().all()


def test_reload_removes_a_nan_from_master_weights(monkeypatch):
    models = make_zeros()
    with enter_ranks(monkeypatch, models, optimizer=Master) as contexts:
        for model, context in zip(models, contexts):
            step_and_flush(model, context, 0)
        checkpoint = copy.deepcopy((models[0].state_dict(), contexts[0].optimizers[0].state_dict()))
        step_and_flush(models[0], contexts[0], math.nan)
        models[0].load_state_dict(checkpoint[0])
        contexts[0].optimizers[0].load_state_dict(checkpoint[1])
        for model, context in 2 * list(zip(models, contexts)):
            step_and_flush(model, context, 0)
    assert get_values(models) == [0, 0]


@pytest.mark.parametrize("value", [-math.inf, 1e9], ids=["mask", "explosion"])
def test_master_weights_take_no_mask_or_explosion_from_a_peers(value, monkeypatch):
    models = make_zeros()
    with enter_ranks(monkeypatch, models, optimizer=Master) as contexts:
        for model, context in zip(models, contexts):
            step_and_flush(model, context, 0)
        own, theirs = (context.optimizers[0].state[model.bias]["master"] for model, context in zip(models, contexts))
        own[0] = value
        for model, context in zip(models, contexts):
            step_and_flush(model, context, 0)
        assert (own[0], theirs[0]) == (value, 0)


def test_state_of_the_latest_optimizer_is_exchanged(monkeypatch):
    models = make_zeros()
    with enter_ranks(monkeypatch, models, optimizer=Master) as contexts:
        for model, context in zip(models, contexts):
            step_and_flush(model, context, 0)
        latest = [Master(model.parameters()) for model in models]
        for model, optimizer, amount in zip(models, latest, (2, 6)):
            for parameter in model.parameters():
                parameter.grad.fill_(-amount)
            optimizer.step()
    assert [optimizer.state[model.bias]["master"][0] for model, optimizer in zip(models, latest)] == [4, 4]


@pytest.mark.parametrize("is_new_each_time", [False, True])
def test_optimizer_that_replaces_the_passed_one_gossips(is_new_each_time, monkeypatch):
    models = make_zeros()
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE, average=False) as (context, _):
        optimizer = UNIT_RATE(models[0].parameters())
        for _ in range(3):
            optimizer = UNIT_RATE(models[0].parameters()) if is_new_each_time else optimizer
            for parameter in models[0].parameters():
                parameter.grad = torch.full_like(parameter, -2)
            optimizer.step()
            context._group.transport.flush()
    assert (context.steps, get_values(models)) == (3, [3, 3])
    assert not optimizer._optimizer_step_post_hooks


def test_wrapper_that_trains_copies_of_the_parameters_is_rejected(monkeypatch):
    models = make_zeros()
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE) as contexts:
        wrapper = Master(models[0].parameters())
        wrapper.inner = optim.SGD([weight.detach().clone() for weight in models[0].parameters()])
        take_step(models[0], contexts[0], (), lambda model: model.bias.sum() + model.weight.sum())
        with pytest.raises(lu.ArgumentError, match="trains copies"):
            wrapper.step()


def fit_disjoint_features(straggler):
    """Return the error of each kind of optimizer, if the ranks see different features."""
    dist.init_process_group("gloo")
    rank, ranks = dist.get_rank(), dist.get_world_size()
    target = torch.tensor([1.0, -2.0, 3.0, -1.0, 2.0, -3.0])
    kinds = {
        "master": lambda model: [Master(model.parameters(), lr=0.5)],
        "schedule-free": lambda model: [ScheduleFree(model.parameters(), {})],
        "unpassed": lambda model: [optim.SGD([model.bias], lr=0), optim.SGD([model.weight], lr=0.5)],
    }
    errors = {}
    for name, make_optimizers in kinds.items():
        model = nn.Linear(6, 1)
        model.bias.data.zero_()
        optimizers = make_optimizers(model)
        for _ in range(2):
            with lu.layup(model, optimizers[0]) as context:
                for turn in range(120):
                    dist.barrier()  # Keeps the ranks at their speeds, and leaves time for the replies.
                    if rank != straggler or turn % 3 == 0:
                        x = torch.randn(32, 6) * (torch.arange(6) % ranks == rank)
                        model.zero_grad()
                        (0.3 * (model(x)[:, 0] - x @ target).square().mean()).backward()
                        for optimizer in optimizers:
                            optimizer.step()
                        context._state.flush()
                        context._group.transport.flush()
        errors[name] = (model.weight - target).abs().max().item()
    return errors


@pytest.mark.ci_cases("2-0")
@pytest.mark.slow
@pytest.mark.parametrize(("ranks", "straggler"), [(2, 0), (3, 2)])
def test_real_ranks_learn_each_others_features(ranks, straggler):
    for errors in lu.launch(fit_disjoint_features, ranks, straggler):
        assert max(errors.values()) < 0.3, errors
