"""With ``update="step"``, exploded weights spread as with DDP, until a rank's loop replaces them."""

import copy
import math
from contextlib import nullcontext
from datetime import timedelta
from itertools import product

import pytest
import torch
import torch.distributed as dist
from ranks import TIMEOUT
from torch import nn, optim

import minilayup as lu
from minilayup.gossip import EXCHANGES, Increment, Message
from minilayup.loops import step_mode
from tests.loops.test_step_gossip import (
    UNIT_RATE,
    enter_ranks,
    flatten,
    get_values,
    make_zeros,
    raise_weights,
    take_step,
    wait_for_every_reply,  # noqa: F401
)

pytestmark = pytest.mark.filterwarnings("error::UserWarning", "ignore:Gossip skipped")

EXPLODED = pytest.mark.parametrize("value", [math.nan, math.inf, 1e30, 1e6])
RANKS = pytest.mark.parametrize("ranks", [2, 3])


def load_value(model, value):
    model.load_state_dict({name: torch.full_like(tensor, value) for name, tensor in model.state_dict().items()})


def has_exploded(model):
    return not flatten(model).abs().max() < 1e3


def expect_divergence(value, is_unseen=True):
    """Expect `lu.Diverged` if a value that is not finite reaches a rank whose loop cannot have seen it."""
    return pytest.raises(lu.Diverged) if is_unseen and not math.isfinite(value) else nullcontext()


# Loops that do not reload


@pytest.mark.sampled
@pytest.mark.parametrize("value", [math.nan, math.inf])
@pytest.mark.parametrize("exchange", EXCHANGES)
@RANKS
def test_nan_reaches_all_ranks_within_a_few_steps(ranks, exchange, value, monkeypatch):
    models = make_zeros(ranks)
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE, exchange=exchange) as contexts:
        raise_weights(models[0], contexts[0], value)
        for model, context in 6 * list(zip(models, contexts)):
            raise_weights(model, context, 1)
        assert not flatten(nn.ModuleList(models)).isfinite().any()
    assert not flatten(nn.ModuleList(models)).isfinite().any()


@pytest.mark.sampled
@pytest.mark.parametrize("exchange", EXCHANGES)
@RANKS
def test_large_weights_mix_like_small_ones_with_ranks_that_have_not_stepped(ranks, exchange, monkeypatch):
    def run(scale):
        models = make_zeros(ranks)
        with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE, exchange=exchange, average=False) as contexts:
            for rank in (0, 0, 0, 1, 0):
                raise_weights(models[rank], contexts[rank], scale)
        return [value / scale for value in get_values(models)]

    assert run(2.0**20) == run(2.0**100) == run(1)


@pytest.mark.parametrize(("dtype", "value"), [(torch.float16, 3e4), (torch.float32, 1e19)], ids=str)
def test_weights_that_shrink_until_their_norm_no_longer_overflows_are_no_reload(dtype, value, monkeypatch):
    models = make_zeros(dtype=dtype)
    for model in models:
        load_value(model, value)
    with (
        expect_divergence(math.nan, dtype == torch.float16),
        enter_ranks(monkeypatch, models, optimizer=UNIT_RATE) as contexts,
    ):
        for amount in (-value / 2, math.nan):
            raise_weights(models[0], contexts[0], amount)
        raise_weights(models[1], contexts[1], 0)
        assert flatten(models[1]).isnan().all()


@pytest.mark.parametrize("value", [2.0**20, 2.0**100], ids=["large", "infinite norm"])
def test_large_weights_are_merged_if_both_ranks_have_them(value, monkeypatch):
    models = make_zeros()
    for model in models:
        load_value(model, value)
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE, average=False) as contexts:
        raise_weights(models[0], contexts[0], 2 * value)
    assert get_values(models) == [2 * value] * 2


def test_trainable_mask_of_negative_infinity_does_not_become_nan(monkeypatch):
    models = make_zeros()
    for model in models:
        model.bias.data[0] = -math.inf
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE) as contexts:
        for model, context, amount in zip(models, contexts, (2, 6)):
            raise_weights(model, context, amount)
    assert [model.bias.tolist() for model in models] == [[-math.inf, 4]] * 2


class FirstElement(Increment):
    def send(self, i, j, mine):
        return Message(super().send(i, j, mine).flat[:1].repeat(2))

    def receive(self, i, j, theirs, message):
        theirs.flat.add_(message.flat[0])


def test_custom_rule_may_send_steps_in_another_layout(monkeypatch):
    models = make_zeros()
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE, exchange=FirstElement(), average=False) as contexts:
        raise_weights(models[0], contexts[0], 4)
    assert get_values(models) == [4, 4]


# Loops that reload


@pytest.mark.sampled
@EXPLODED
@pytest.mark.parametrize("is_together", [True, False], ids=["together", "alone"])
@pytest.mark.parametrize("exploding", [1, 2], ids=["one explodes", "two explode"])
@pytest.mark.parametrize("exchange", ["average", "push-sum", "relaxed"])
@RANKS
def test_ranks_recover_with_at_most_one_more_reload(ranks, exchange, exploding, is_together, value, monkeypatch):
    models = make_zeros(ranks)
    for model in models:
        load_value(model, 8)
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE, exchange=exchange) as contexts:
        for rank in range(exploding):
            raise_weights(models[rank], contexts[rank], (1 + rank) * value)
            assert has_exploded(models[rank])
        for _ in range(2):
            for model in models:
                if is_together or has_exploded(model):
                    load_value(model, 8)
            for rank in reversed(range(ranks)):  # The last ranks step before they hear of a reload.
                raise_weights(models[rank], contexts[rank], 0)
        for model, context in 2 * list(zip(models, contexts)):
            raise_weights(model, context, 0)
            assert get_values(models) == [8] * ranks
        raise_weights(models[0], contexts[0], 6)  # Gossip works again.
    assert 8 < get_values(models)[-1] < 14


@EXPLODED
@pytest.mark.parametrize("exchange", ["average", "push-sum"])
def test_peer_that_makes_no_more_steps_keeps_nothing_of_an_explosion(exchange, value, monkeypatch):
    models = make_zeros()
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE, exchange=exchange) as (context, _):
        raise_weights(models[0], context, value)
        load_value(models[0], 0)
        for _ in range(15):  # Each exchange would halve the peer's copy, until it passed for ordinary weights.
            raise_weights(models[0], context, 0)
            assert get_values(models) == [0, 0]
    assert get_values(models) == [0, 0]


@EXPLODED
def test_reload_after_the_last_step_removes_the_explosion(value, monkeypatch):
    models = make_zeros(3)
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE) as contexts:
        raise_weights(models[0], contexts[0], value)
        load_value(models[0], 6)
    assert get_values(models) == [2] * 3


@EXPLODED
@pytest.mark.parametrize("reloads", [True, False], ids=["reload", "control"])
def test_rank_that_adopts_an_explosion_in_its_last_step_is_left_out_of_the_average(reloads, value, monkeypatch):
    models = make_zeros()
    for model in models:
        model.register_buffer("mean", torch.zeros(1))
    with expect_divergence(value, not reloads), enter_ranks(monkeypatch, models, optimizer=UNIT_RATE) as contexts:
        raise_weights(models[0], contexts[0], value)
        raise_weights(models[1], contexts[1], 0)
        models[1].mean.fill_(value)
        if reloads:
            load_value(models[0], 6)
    if reloads:
        assert get_values(models) == [model.mean.item() for model in models] == [6, 6]
    else:
        assert all(map(has_exploded, models))


@EXPLODED
def test_rank_that_has_trained_with_an_explosion_passes_it_on_exit(value, monkeypatch):
    """Its optimizer's state is lost too, which a script that checks the averaged weights would otherwise save."""
    models = make_zeros()
    with expect_divergence(value), enter_ranks(monkeypatch, models, optimizer=UNIT_RATE) as contexts:
        raise_weights(models[0], contexts[0], value)
        for _ in range(2):
            raise_weights(models[1], contexts[1], 1)
        load_value(models[0], 6)
    assert all(map(has_exploded, models))


@pytest.mark.parametrize(
    ("dtype", "checkpoint", "value"),
    [(torch.float16, 3e4, math.inf), (torch.bfloat16, 8, math.inf), (torch.float32, -1e30, math.nan)],
    ids=str,
)
def test_reload_is_noticed_even_if_the_norm_of_the_checkpoint_overflows(dtype, checkpoint, value, monkeypatch):
    models = make_zeros(dtype=dtype)
    for model in models:
        load_value(model, checkpoint)
    expected = get_values(models)
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE) as contexts:
        raise_weights(models[0], contexts[0], value)
        load_value(models[0], checkpoint)
        raise_weights(models[0], contexts[0], 0)
    assert get_values(models) == expected


@pytest.mark.parametrize("is_late", [False, True], ids=["in the last step", "after the last step"])
def test_nan_is_kept_on_exit_if_all_ranks_have_one_after_a_reload(is_late, monkeypatch):
    models = make_zeros()
    with expect_divergence(math.nan, is_late), enter_ranks(monkeypatch, models, optimizer=UNIT_RATE) as contexts:
        raise_weights(models[0], contexts[0], math.nan)
        load_value(models[0], 0)
        for model, context in zip(models, contexts):
            raise_weights(model, context, 0)
            if is_late:
                load_value(model, math.nan)
            else:
                raise_weights(model, context, math.nan)
    assert flatten(nn.ModuleList(models)).isnan().all()


def test_reload_of_one_bucket_keeps_exploded_merges_out_of_an_earlier_one(monkeypatch):
    monkeypatch.setattr(step_mode, "BUCKET_BYTES", 0)
    models = make_zeros()
    with (
        expect_divergence(math.nan),
        enter_ranks(monkeypatch, models, optimizer=UNIT_RATE, layers="parameter") as contexts,
    ):
        take_step(models[0], contexts[0], (), lambda model: math.nan * model.bias.sum())
        raise_weights(models[1], contexts[1], math.nan)
        load_value(models[0], 4)
        raise_weights(models[0], contexts[0], 0)
        assert get_values(models[:1]) == [4]


@pytest.mark.parametrize("exchange", ["increment", "cumulative"])
def test_steps_after_a_nan_and_a_reload_reach_the_peer(exchange, monkeypatch):
    models = make_zeros()
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE, exchange=exchange, average=False) as (context, _):
        raise_weights(models[0], context, math.nan)
        load_value(models[0], 0)
        for amount in (0, 4):
            raise_weights(models[0], context, amount)
    assert get_values(models) == [4, 4]


# Real ranks


def run_script(reaction, wrapper):
    """Fit a sum while rank 1 meets one NaN in epoch 1. Return the last epoch, the model and rank 0's checkpoint."""
    model = make_zeros(1)[0]
    optimizer = optim.SGD(model.parameters(), lr=0.2)
    forward = nn.parallel.DistributedDataParallel(model) if wrapper == "DDP" else model
    checkpoint = [copy.deepcopy(model.state_dict())]
    torch.manual_seed(dist.get_rank())
    for epoch in range(3):
        total = 0.0
        with nullcontext() if wrapper == "DDP" else lu.layup(model, optimizer):
            for index, x in enumerate(torch.randn(20, 32, 4)):
                dist.barrier()  # Otherwise one rank might finish before another has met the NaN.
                if (dist.get_rank(), epoch, index) == (1, 1, 2):
                    x[0, 0] = math.nan
                loss = (forward(x) - x.sum(1, keepdim=True)).square().mean()
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                total += loss.item()
            if reaction == "reload before the exit" and not math.isfinite(total):
                model.load_state_dict(checkpoint[0])
        if math.isfinite(total):
            checkpoint = [copy.deepcopy(model.state_dict())]
        dist.broadcast_object_list(checkpoint)
        if reaction == "stop" and not math.isfinite(total):
            break
        if reaction == "reload behind the context" and not math.isfinite(total):
            model.load_state_dict(checkpoint[0])
    return epoch, model.weight.detach(), checkpoint[0]["weight"]


def run_scripts():
    dist.init_process_group("gloo", timeout=timedelta(seconds=TIMEOUT))
    step_mode.WAIT_FRACTION = 1e6
    reactions = ("stop", "save only if finite", "reload behind the context", "reload before the exit")
    return {reaction: [run_script(reaction, wrapper) for wrapper in ("layup", "DDP")] for reaction in reactions}


@pytest.mark.ci_cases("2")
@pytest.mark.slow
@RANKS
def test_scripts_that_check_the_loss_of_an_epoch_end_as_with_ddp(ranks):
    for report in lu.launch(run_scripts, ranks):
        for reaction, (result, expected) in report.items():
            torch.testing.assert_close(result, expected, rtol=0, atol=0.05, equal_nan=True)
            epoch, weight, checkpoint = result
            assert epoch == (1 if reaction == "stop" else 2)
            assert weight.isfinite().all() == reaction.startswith("reload")
            assert checkpoint.isfinite().all()


def fit_large_bias():
    """Fit a bias of 300,000 on rank 0, while the other ranks wait for their first batch."""
    step_mode.WAIT_FRACTION = 1e6
    model = make_zeros(1)[0]
    optimizer = optim.SGD(model.parameters(), lr=0.5)
    with lu.layup(model, optimizer, update="step", probability=1.0) as context:
        for _ in range(100 if context.rank == 0 else 0):
            take_step(model, context, (), lambda model: (model.bias - 3e5).square().mean())
    return model.bias.tolist()


@pytest.mark.slow
@RANKS
def test_real_ranks_that_are_late_lose_no_merge_of_large_weights(ranks):
    assert lu.launch(fit_large_bias, ranks) == [pytest.approx([3e5] * 2, rel=0.01)] * ranks


def fit_with_reloads(exchange, cause, is_together):
    """Fit a sum, and reload the initial weights whenever the loss is not finite. Return the error and the reloads."""
    model = make_zeros(1)[0]
    optimizer = optim.SGD(model.parameters(), lr=0.2)
    reloads = 0
    with lu.layup(model, optimizer, update="step", probability=1.0, exchange=exchange) as context:
        torch.manual_seed(context.rank)
        for index, x in enumerate(torch.randn(100, 32, 4)):
            dist.barrier()  # Otherwise one rank might finish before another has exploded.
            loss = (model(x) - x.sum(1, keepdim=True)).square().mean()
            checked = loss.detach().clone()
            if is_together:
                dist.all_reduce(checked)
            if not checked.isfinite():
                load_value(model, 0)
                optimizer.param_groups[0]["lr"] = 0.2
                reloads += 1
                continue
            optimizer.zero_grad()
            loss.backward()
            if index == 10 and cause == "rate":
                optimizer.param_groups[0]["lr"] = 100.0
            elif index == 10 and context.rank == 0:
                model.weight.grad.fill_(float(cause))
            optimizer.step()
    return (model.weight - 1).abs().max().item(), reloads


def fit_after_each_cause(exchange):
    dist.init_process_group("gloo")
    return [fit_with_reloads(exchange, *case) for case in product(("nan", "inf", "rate"), (False, True))]


@pytest.mark.ci_cases("2-average", "3-push-sum")
@pytest.mark.slow
@pytest.mark.parametrize(("ranks", "exchange"), [(2, "average"), (3, "average"), (3, "push-sum")])
def test_real_ranks_recover_by_reloading(ranks, exchange):
    reports = lu.launch(fit_after_each_cause, ranks, exchange)
    assert all(error < 0.1 for report in reports for error, _ in report)
    assert all(reloads > 0 for _, reloads in reports[0])
