"""``context.enumerate`` rejects a loop whose steps are not those that it was told of, and no other loop."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial

import pytest
import torch
from torch import optim

import minilayup as lu
from tests.loops.common import assert_same_weights, compute_loss, make_batches, make_twins
from tests.loops.test_epoch_order import Ahead, Threaded
from tests.loops.test_several_optimizers import LOOPS, run

pytestmark = pytest.mark.filterwarnings("error::UserWarning", "ignore:Gossip skipped")

BATCHES = make_batches(12)


def accumulate(every, model, optimizer, index):
    compute_loss(model, *BATCHES[index]).backward()
    if (index + 1) % every == 0:
        optimizer.step()
        optimizer.zero_grad()


def skip(set_to_none, model, optimizer, index):
    optimizer.zero_grad(set_to_none)
    compute_loss(model, *BATCHES[index]).backward()
    if index % 3 == 2:
        optimizer.step()


def skip_and_assign(model, optimizer, index):
    parameters = list(model.parameters())
    for parameter, grad in zip(parameters, torch.autograd.grad(compute_loss(model, *BATCHES[index]), parameters)):
        parameter.grad = grad
    if index % 2:
        optimizer.step()


def skip_batches(model, optimizer, index):
    if index % 3:
        accumulate(1, model, optimizer, index)


def overflow(model, optimizer, index):
    scaler = vars(optimizer).setdefault("scaler", torch.amp.GradScaler("cpu"))
    optimizer.zero_grad(set_to_none=False)
    scaler.scale(compute_loss(model, *BATCHES[index]) * (1 if index % 4 else torch.inf)).backward()
    scaler.step(optimizer)
    scaler.update()


def train(model, body, wrap=iter, is_ported=True, context_options=None, **options):
    optimizer = optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    with lu.layup(model, optimizer, **context_options or {}) if is_ported else nullcontext() as context:
        for index, _ in wrap(context.enumerate(BATCHES, **options) if is_ported else enumerate(BATCHES)):
            body(model, optimizer, index)


@pytest.mark.parametrize(
    ("every", "accumulation", "context_options"),
    [(2, 1, {}), (4, 1, {}), (4, 2, {}), (4, 3, {}), (4, 1, {"micro_batches": 4}), (2, 1, {"micro_batches": 3})],
)
def test_forgotten_accumulation_is_rejected_before_the_first_update(every, accumulation, context_options):
    model, initial = make_twins()
    with pytest.raises(lu.ArgumentError, match="pass accumulation=n"):
        train(model, partial(accumulate, every), context_options=context_options, accumulation=accumulation)
    assert_same_weights(model, initial)


def test_steps_that_straddle_those_of_the_context_are_rejected():
    with pytest.raises(lu.ArgumentError, match="pass accumulation=n"):
        train(make_twins()[0], partial(accumulate, 2), accumulation=3)


@pytest.mark.parametrize(
    ("body", "options"),
    [
        (partial(accumulate, 4), {"accumulation": 4}),
        (partial(accumulate, 4), {"accumulation": 4, "context_options": {"micro_batches": 4}}),
        (partial(accumulate, 4), {"accumulation": 4, "wrap": Ahead}),
        (partial(accumulate, 4), {"accumulation": 4, "wrap": Threaded}),
        (partial(accumulate, 1), {"wrap": Ahead}),
        (partial(skip, True), {}),
        (partial(skip, False), {}),
        (skip_and_assign, {}),
        (skip_batches, {"on_step": lambda: None}),
        (overflow, {"on_step": lambda: None}),
    ],
)
def test_valid_loop_equals_the_plain_one_and_leaves_no_hooks(body, options):
    model, reference = make_twins()
    train(model, body, **options)
    train(reference, body, is_ported=False)
    assert_same_weights(model, reference)
    assert not any(parameter._backward_hooks for parameter in model.parameters())


@pytest.mark.parametrize("loop", LOOPS.values(), ids=LOOPS)
def test_gan_is_valid_even_if_each_batch_steps_only_one_optimizer(loop):
    models = run([])
    optimizers = [optim.Adam(model.parameters(), lr=0.01) for model in models]
    state = torch.get_rng_state()
    with lu.layup(models, optimizers) as context:
        torch.set_rng_state(state)
        for _, step in context.enumerate(4 * loop):
            step(*models, optimizers, False, lambda model: None)
    assert_same_weights(models, run(loop))


@pytest.mark.parametrize("wrap", [Ahead, Threaded, list])
def test_prefetcher_around_the_result_is_rejected_with_on_step(wrap):
    with pytest.raises(lu.ArgumentError, match="Wrap the loader instead"):
        train(make_twins()[0], partial(accumulate, 1), wrap, on_step=lambda: None)


def test_loop_that_skips_its_first_batch_may_step_after_its_last():
    model, _ = make_twins()
    optimizer = optim.SGD(model.parameters())
    with lu.layup(model, optimizer) as context:
        for index, _ in context.enumerate(BATCHES, on_step=lambda: None):
            skip_batches(model, optimizer, index)
        optimizer.step()
    assert context.steps == 9


def test_whole_loop_may_run_in_another_thread():
    model, _ = make_twins()
    optimizer = optim.SGD(model.parameters())
    calls = []
    with lu.layup(model, optimizer) as context, ThreadPoolExecutor(1) as pool:
        batches = context.enumerate(BATCHES, on_step=lambda: calls.append(context.steps))
        pool.submit(lambda: [accumulate(1, model, optimizer, index) for index, _ in batches]).result()
    assert calls == list(range(1, len(BATCHES) + 1))


def forget_accumulation(straggler):
    model, _ = make_twins()
    optimizer = optim.SGD(model.parameters())
    message = ""
    try:
        with lu.layup(model, optimizer) as context:
            for index, _ in context.enumerate(range(len(BATCHES))):
                accumulate(4, model, optimizer, index)
                if context.rank == straggler and not context._group.mesh.lost:
                    context._group.mesh.wait(lambda: bool(context._group.mesh.lost))
    except lu.ArgumentError as error:
        message = str(error)
    return context.steps, message


@pytest.mark.slow
@pytest.mark.parametrize(("ranks", "straggler"), [(2, 0), (3, 2)])
def test_no_rank_updates_with_a_forgotten_accumulation(ranks, straggler):
    steps, messages = zip(*lu.launch(forget_accumulation, ranks, straggler))
    assert set(steps) == {0}
    assert any("accumulation=n" in message for message in messages)
