"""``optimizer.step()`` applies the gradients that a loop assigns, as in plain PyTorch."""

import copy
from functools import partial

import pytest
import torch
from mixing import enter_contexts, exit_contexts
from torch.nn.utils import clip_grad_norm_

import minilayup as lu
from tests.loops.common import assert_same_weights, compute_loss, make_batches, make_twins

BATCHES = make_batches(4)
SCHEDULER = partial(torch.optim.lr_scheduler.OneCycleLR, max_lr=0.1, total_steps=10)  # It also changes the momentum.


def assign(parameters, grads):
    for parameter, grad in zip(parameters, grads, strict=True):
        parameter.grad = grad


def assign_all(model, x, y):
    assign(model.parameters(), torch.autograd.grad(compute_loss(model, x, y), list(model.parameters())))


def assign_one(model, x, y):
    assign([model[0].bias], torch.autograd.grad(compute_loss(model, x, y), model[0].bias))


def assign_functional(model, x, y):
    def loss(weights):
        return compute_loss(partial(torch.func.functional_call, model, weights), x, y)

    assign(model.parameters(), torch.func.grad(loss)(dict(model.state_dict())).values())


def assign_from_copy(model, x, y):
    inner = copy.deepcopy(model)
    compute_loss(inner, x, y).backward()
    assign(model.parameters(), [parameter.grad for parameter in inner.parameters()])


def assign_trunk(model, x, y):
    features = model[0](x)
    detached = features.detach().requires_grad_()
    compute_loss(model[1:], detached, y).backward()
    assign(model[0].parameters(), torch.autograd.grad(features, list(model[0].parameters()), detached.grad))


def assign_and_clip(model, x, y):
    assign_all(model, x, y)
    clip_grad_norm_(model.parameters(), 0.1)


def fill_missing(model, x, y):
    compute_loss(model, x, y).backward()
    for parameter in model.parameters():
        if parameter.grad is None:
            parameter.grad = torch.zeros_like(parameter)


def add_to_backward(model, x, y):
    fill_missing(model, x, y)
    model[0].bias.grad += 1


def make_optimizers(model, count=1):
    parts = [model] if count == 1 else [model[1:], model[0]]
    return [torch.optim.AdamW(part.parameters(), lr=0.01) for part in parts]


def train(model, compute_grads, steppers):
    for batch in BATCHES:
        model.zero_grad()
        compute_grads(model, *batch)
        for stepper in steppers:
            stepper.step()


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize(
    "loop", [assign_all, assign_one, assign_functional, assign_from_copy, assign_trunk, assign_and_clip, fill_missing]
)
def test_loop_matches_plain_pytorch_and_counts_each_step_once(loop, count):
    model, reference = make_twins()
    optimizers = make_optimizers(reference, count)
    train(reference, loop, [*optimizers, *map(SCHEDULER, optimizers)])
    with lu.layerwise(model, make_optimizers(model, count), scheduler=lambda each: SCHEDULER(each)) as context:
        train(model, loop, context.optimizers)
    assert_same_weights(model, reference)
    assert context.steps == len(BATCHES)


def test_only_the_stepped_optimizer_trains():
    model, reference = make_twins()
    train(reference, assign_all, make_optimizers(reference, 2)[:1])
    with lu.layerwise(model, make_optimizers(model, 2)) as context:
        train(model, assign_all, context.optimizers[:1])
    assert_same_weights(model, reference)
    assert context.steps == len(BATCHES)


def test_max_grad_norm_clips_the_gradients_of_all_optimizers_together():
    model, reference = make_twins()
    train(reference, assign_and_clip, make_optimizers(reference, 2))
    with lu.layerwise(model, make_optimizers(model, 2), update="block", max_grad_norm=0.1) as context:
        train(model, assign_all, context.optimizers)
    assert_same_weights(model, reference)


@pytest.mark.parametrize(
    ("loop", "plain_loop", "max_norm"), [(add_to_backward, add_to_backward, None), (assign_trunk, assign_and_clip, 0.1)]
)
def test_step_that_cannot_be_split_gets_advice_that_makes_it_exact(loop, plain_loop, max_norm):
    def train_in_context(model, **options):
        with lu.layerwise(model, make_optimizers(model), update="block", max_grad_norm=max_norm, **options) as context:
            train(model, loop, context.optimizers)

    model, reference = make_twins()
    with pytest.warns(UserWarning, match="assigns .grad.*micro_batches=2"):
        train_in_context(copy.deepcopy(model))
    train_in_context(model, micro_batches=2)
    train(reference, plain_loop, make_optimizers(reference))
    assert_same_weights(model, reference)


@pytest.mark.parametrize("loop", [assign_all, assign_trunk])
def test_layup_sends_the_update_and_counts_the_step(loop):
    models = make_twins()
    reference, _ = make_twins()
    loop(reference, *BATCHES[0])
    torch.optim.SGD(reference.parameters(), lr=0.5).step()  # Each rank gets half of the step.

    contexts = enter_contexts(models, optimizer=partial(torch.optim.SGD, lr=1.0))
    loop(models[0], *BATCHES[0])
    contexts[0].optimizers[0].step()
    exit_contexts(contexts)
    assert contexts[0].global_steps == 1
    for model in models:
        assert_same_weights(model, reference, atol=1e-6)


def refill_buffers(model, optimizers):
    buffers = [torch.zeros_like(parameter) for parameter in model.parameters()]
    assign(model.parameters(), buffers)
    for batch in BATCHES:
        torch._foreach_copy_(buffers, torch.autograd.grad(compute_loss(model, *batch), list(model.parameters())))
        for optimizer in optimizers:
            optimizer.step()


def take_turns(model, optimizers):
    for batch, optimizer in zip(BATCHES, 2 * optimizers):
        assign_all(model, *batch)
        optimizer.step()


def combine_two_tasks(model, optimizers):
    def combine(model, x, y):
        grads = []
        for labels in (y, y.flip(0)):
            model.zero_grad()
            compute_loss(model, x, labels).backward()
            grads.append([parameter.grad for parameter in model.parameters()])
        assign(model.parameters(), map(torch.maximum, *grads))

    train(model, combine, optimizers)


@pytest.mark.parametrize(("loop", "micro_batches"), [(refill_buffers, 1), (take_turns, 1), (combine_two_tasks, 3)])
def test_loop_that_manages_its_gradients_matches_plain_pytorch(loop, micro_batches):
    model, reference = make_twins()
    loop(reference, make_optimizers(reference, 2))
    with lu.layerwise(model, make_optimizers(model, 2), micro_batches=micro_batches) as context:
        loop(model, context.optimizers)
    assert_same_weights(model, reference)
    assert context.steps == len(BATCHES)


def test_gradient_for_a_frozen_parameter_is_rejected():
    model, _ = make_twins()
    model[0].requires_grad_(False)
    with lu.layerwise(model, make_optimizers(model)) as context, pytest.raises(lu.ArgumentError, match="frozen"):
        train(model, assign_functional, context.optimizers)
