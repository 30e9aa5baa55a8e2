"""Masks train wherever they are set, and a NaN never leaves a context unseen."""

import copy
import math
from itertools import product

import pytest
import torch
import torch.nn.functional as F
from shared_epochs import straggle
from torch import nn, optim

import minilayup as lu
from tests.loops.test_step_gossip import (
    UNIT_RATE,
    enter_ranks,
    make_zeros,
    raise_weights,
    take_step,
    wait_for_every_reply,  # noqa: F401
)

pytestmark = pytest.mark.filterwarnings("error::UserWarning", "ignore:Gossip skipped")

RANKS = pytest.mark.parametrize(("ranks", "straggler"), [(2, 1), (3, 0)])
PLACES = ("before the context", "before the forward pass", "hook", "after the step", "once", "once on one rank")


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16], ids=str)
@pytest.mark.parametrize("is_infinite", [True, False], ids=["-inf", "finfo.min"])
@pytest.mark.parametrize("exchange", ["average", "push-sum", "cumulative"])
def test_mask_changes_nothing_for_the_other_weights(exchange, is_infinite, dtype, monkeypatch):
    def run(value):
        models = make_zeros(dtype=dtype)
        with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE, exchange=exchange) as contexts:
            for rank, amount in ((0, 2), (1, 8), (0, 4), (0, 2), (1, 4)):
                if amount == 4:
                    models[rank].bias.data[0] = value
                raise_weights(models[rank], contexts[rank], amount)
        return models[0]

    value = -math.inf if is_infinite else torch.finfo(dtype).min
    masked, plain = run(value), run(0)
    assert masked.bias.tolist() == [value, plain.bias[1]]
    assert masked.weight.equal(plain.weight)


def test_weight_gossips_again_once_its_mask_is_removed(monkeypatch):
    models = make_zeros()
    for model in models:
        model.bias.data[0] = -math.inf
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE, average=False) as contexts:
        for model, context, amount in zip(models, contexts, (0, 4)):
            model.bias.data[0] = 0
            raise_weights(model, context, amount)
    assert [model.bias.tolist() for model in models] == [[2, 2]] * 2


def test_mask_is_rejected_if_merges_arrive_in_the_weights(monkeypatch):
    models = make_zeros()
    models[0].bias.data[0] = -math.inf
    with pytest.raises(lu.ArgumentError, match="'bias' has infinite values"):
        enter_ranks(monkeypatch, models, update="layer").__enter__()


def fit_with_mask(straggler, place, value, make_optimizer):
    torch.manual_seed(0)
    model = nn.Linear(4, 6)
    optimizer = make_optimizer(model.parameters())

    def mask(*_, at="hook"):
        if at == place:
            model.bias.data[4:] = value

    optimizer.register_step_post_hook(mask)
    mask(at="before the context")
    for epoch in range(2):
        with lu.layup(model, optimizer) as context:
            for _ in context.enumerate(range(40)):
                mask(at="before the forward pass")
                if (epoch, context.steps) == (0, 0 if context.rank == straggler else 3):
                    mask(at="once")
                    mask(at="once on one rank" if context.rank == straggler else None)
                x = torch.randn(32, 4)
                optimizer.zero_grad()
                F.cross_entropy(model(x), x.argmax(1)).backward()
                straggle(context, straggler)
                optimizer.step()
                mask(at="after the step")
    mask(at="before the forward pass")
    x = torch.randn(500, 4)
    return F.cross_entropy(model(x), x.argmax(1)).item(), model.bias[4:].max().item()


def fit_with_masks(straggler):
    cases = product(PLACES, (-math.inf, torch.finfo().min), [lambda weights: optim.AdamW(weights, lr=0.05)])
    # With this weight decay, the update turns -inf into NaN, so the loop has to mask again.
    decayed = product(PLACES[1:4], [-math.inf], [lambda weights: optim.SGD(weights, 0.3, 0.5, weight_decay=1e-4)])
    return {(*case[:2], index): fit_with_mask(straggler, *case) for index, case in enumerate([*cases, *decayed])}


@pytest.mark.ci_cases("2-1")
@pytest.mark.slow
@RANKS
def test_real_ranks_train_with_a_mask_wherever_it_is_set(ranks, straggler):
    for report in lu.launch(fit_with_masks, ranks, straggler):
        for case, (loss, mask) in report.items():
            assert loss < 0.7, case
            assert mask < -1e30, case


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
@pytest.mark.parametrize("update", ["step", "layer"])
def test_nan_after_a_finite_last_update_raises(update, value, monkeypatch):
    models = make_zeros()
    with pytest.raises(lu.Diverged, match=r"ranks \[0"):
        with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE, update=update) as contexts:
            raise_weights(models[0], contexts[0], 1)
            raise_weights(models[1], contexts[1], value)


@pytest.mark.parametrize("update", ["step", "layer"])
def test_nan_that_all_ranks_have_trained_with_is_left_to_the_script(update, monkeypatch):
    models = make_zeros()
    with enter_ranks(monkeypatch, models, optimizer=UNIT_RATE, update=update) as contexts:
        raise_weights(models[1], contexts[1], math.nan)
        for _ in range(2):
            take_step(models[0], contexts[0], (), lambda model: model(torch.ones(4)).square().sum())
    assert all(model.weight.isnan().all() for model in models)


def fit_embedding(reloads, weight_decay):
    """Train while the last rank meets a corrupt rating in a row that no other batch uses. Return how that ends."""
    model = nn.Embedding(100, 2)
    optimizer = optim.Adam(model.parameters(), lr=0.01, weight_decay=weight_decay)
    checkpoint = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
    try:
        with lu.layup(model, optimizer) as context:
            group = context._group
            for _ in range(30):
                is_corrupt = (context.rank, context.steps) == (context.ranks - 1, 2)
                rows = torch.tensor([99]) if is_corrupt else torch.randint(99, (8,))
                loss = (model(rows) - (math.nan if is_corrupt else 1)).square().mean()
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                group.transport.flush()
                group.mesh.barrier(None)
                for _ in range(2 * (context.rank < context.ranks - 1)):  # They adopt the NaN before the reload.
                    optimizer.step()
                group.mesh.barrier(None)
                if reloads and not loss.isfinite():
                    model.load_state_dict(checkpoint[0])
                    optimizer.load_state_dict(copy.deepcopy(checkpoint[1]))
    except lu.Diverged:
        return "raised"
    return "finite" if model.weight.isfinite().all() else "unseen"


def fit_embeddings():
    return [fit_embedding(*case) for case in ((True, 0), (False, 0), (True, 0.01))]


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [2, 3])
def test_nan_in_unused_rows_is_removed_by_a_reload_or_else_raises(ranks):
    """With weight decay, the NaN reaches the state of a rank that has no reason to reload."""
    assert lu.launch(fit_embeddings, ranks) == ranks * [["finite", "raised", "raised"]]


def save_after_finite_epochs(straggler):
    """Return the epochs after which this rank would save, when the straggler's last batch of epoch 1 is corrupt."""
    model = nn.Linear(4, 1)
    optimizer = optim.SGD(model.parameters(), lr=0.01)
    saved = []
    with pytest.raises(lu.Diverged):
        for epoch in range(2):
            with lu.layup(model, optimizer) as context:
                finished = context._group.transport._finished_peers
                for _ in context.enumerate(range(10)):
                    is_corrupt = (epoch, context.rank) == (1, straggler)
                    if is_corrupt:
                        context._group.mesh.wait(lambda: len(finished) == context.ranks - 1)  # noqa: B023
                    optimizer.zero_grad()
                    model(torch.full((4,), math.nan if is_corrupt else 1.0)).square().backward()
                    optimizer.step()
            saved.append(epoch)
    return saved


@pytest.mark.slow
@RANKS
def test_all_real_ranks_raise_before_they_can_save_a_stragglers_nan(ranks, straggler):
    assert lu.launch(save_after_finite_epochs, ranks, straggler) == ranks * [[0]]
