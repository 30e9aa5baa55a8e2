"""A loop that keeps ``optimizer.step()`` matches torch, or gets an error or one warning that names the fix."""

import subprocess
import sys
import warnings
from contextlib import nullcontext
from functools import partial

import pytest
import torch
from torch import nn, optim
from torch.nn.utils import clip_grad_norm_, clip_grad_value_

import minilayup as lu
from tests.loops.common import assert_same_weights, compute_loss, make_batches, make_mlp, make_twins, train

pytestmark = pytest.mark.filterwarnings("error::UserWarning")


def train_epochs(model, optimizer, every=4, batches=10, before_step=lambda: None, has_step=True):
    """Accumulate over ``every`` batches, and also step after the last batch of each epoch."""
    for _ in range(2):
        for index, batch in enumerate(make_batches(batches), start=1):
            compute_loss(model, *batch).backward()
            if index % every == 0 or index == batches:
                before_step()
                if has_step:
                    optimizer.step()
                optimizer.zero_grad()


def clip_in_two_calls(model):
    """Clip as Accelerate does: only the parameters that have a gradient, through the public halves of clipping."""
    parameters = [parameter for parameter in model.parameters() if parameter.grad is not None]
    norm = nn.utils.get_total_norm([parameter.grad for parameter in parameters])
    nn.utils.clip_grads_with_norm_(iter(parameters), max_norm=0.2, total_norm=norm)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("options", "before_step"),
    [
        ({}, lambda model: None),
        ({}, lambda model: clip_grad_norm_(model.parameters(), torch.inf)),
        ({"update": "block", "max_grad_norm": 0.2}, lambda model: clip_grad_norm_(model.parameters(), 0.2)),
        ({"update": "block", "max_grad_norm": 0.2}, clip_in_two_calls),
    ],
)
@pytest.mark.parametrize(("every", "steps"), [(4, 6), (3, 8)])
def test_step_applies_a_short_accumulation(options, before_step, every, steps):
    model, reference = make_twins()
    optimizer = optim.Adam(model.parameters(), lr=0.01)
    with lu.layerwise(model, optimizer, micro_batches=4, **options) as context:
        train_epochs(model, optimizer, every, before_step=partial(before_step, model))
    expected = optim.Adam(reference.parameters(), lr=0.01)
    train_epochs(reference, expected, every, before_step=partial(before_step, reference))
    assert_same_weights(model, reference)
    assert context.steps == steps


def test_closures_hooks_and_several_optimizers_run_as_in_torch():
    def run(model, wrap):
        optimizers = [optim.Adam(model[0].parameters()), optim.SGD(model[1:].parameters(), lr=0.1)]
        events = []
        optimizers[0].register_step_post_hook(lambda *_: events.append("hook"))

        def closure(batch):
            model.zero_grad()
            loss = compute_loss(model, *batch)
            loss.backward()
            return loss.item()

        with wrap(model, optimizers):
            for batch in make_batches(3):
                events.append(optimizers[0].step(closure=partial(closure, batch)))
                optimizers[1].step()
        return events

    model, reference = make_twins()
    assert run(model, partial(lu.layerwise, update="block")) == run(reference, lambda *_: nullcontext())
    assert_same_weights(model, reference)


def test_step_applies_scaled_gradients():
    model, reference = make_twins()
    scaler = torch.amp.GradScaler("cpu", 4.0)
    optimizer = optim.SGD(model.parameters(), lr=0.1)
    with lu.layerwise(model, optimizer, micro_batches=4, scaler=scaler):
        train(model, make_batches(4), lambda *batch: scaler.scale(compute_loss(*batch)), optimizer, micro_batches=2)
    train(reference, make_batches(4), optimizer=optim.SGD(reference.parameters(), lr=0.1), micro_batches=2)
    assert_same_weights(model, reference)


@pytest.mark.parametrize(
    ("options", "loop", "message"),
    [
        ({"micro_batches": 4}, {"has_step": False}, r"zero_grad\(\).*micro_batches=4.*optimizer.step\(\)"),
        ({"micro_batches": 3}, {"has_step": False, "every": 1, "batches": 1}, "zero_grad.*micro_batches=3"),
    ],
)
def test_difference_from_torch_is_reported_once(options, loop, message):
    model = make_mlp()
    optimizer = optim.Adam(model.parameters())
    with pytest.warns(UserWarning, match=message) as caught:
        warnings.simplefilter("always")
        with lu.layerwise(model, optimizer, **options):
            train_epochs(model, optimizer, **loop)
    assert len(caught) == 1


def train_with_two(model, port, before_steps=lambda *_: None, between_steps=lambda *_: None, wrap=lambda step: step):
    """Train the matrices with SGD and the biases with Adam, inside ``port(model, sgd, adam)``."""
    sgd = optim.SGD([p for p in model.parameters() if p.dim() == 2], lr=0.1, momentum=0.9)
    adam = optim.Adam([p for p in model.parameters() if p.dim() == 1], lr=0.01)

    @wrap
    def step():
        sgd.step()
        between_steps(sgd, adam)
        adam.step()

    with port(model, sgd, adam):
        for batch in make_batches(4):
            model.zero_grad()
            compute_loss(model, *batch).backward()
            before_steps(sgd, adam)
            step()


def stay_plain(*_):
    return nullcontext()


def pass_both(model, *optimizers, **options):
    return lu.layerwise(model, list(optimizers), **options)


def halve(index, name):
    def change(*optimizers):
        optimizers[index].param_groups[0][name] /= 2

    return change


def clip_biases(sgd, adam):
    clip_grad_norm_(adam.param_groups[0]["params"], 0.01)


@pytest.mark.parametrize("options", [{}, {"update": "block"}, {"micro_batches": 2}])
@pytest.mark.parametrize("loop", [{}, {"before_steps": clip_biases}, {"before_steps": halve(1, "lr")}])
def test_optimizer_that_was_not_passed_trains_its_parameters_as_in_torch(options, loop):
    model, reference = make_twins()
    train_with_two(model, lambda model, sgd, _: lu.layerwise(model, sgd, **options), **loop)
    train_with_two(reference, stay_plain, **loop)
    assert_same_weights(model, reference)


@pytest.mark.parametrize(
    "port",
    [
        lambda model, *_: lu.layerwise(model),
        lambda model, *_: lu.layerwise(model, optim.Adam),
        lambda model, sgd, _: lu.layerwise(model, sgd, max_layer_grad_norm=1.0),
        lambda model, sgd, _: lu.layup(model, sgd, update="layer"),
    ],
)
def test_optimizer_whose_gradients_are_gone_is_refused(port):
    with pytest.raises(lu.ArgumentError, match=r"its own .* has no effect.*optimizer="):
        train_with_two(make_mlp(), port)


@pytest.mark.parametrize(
    ("loop", "message"),
    [
        ({"before_steps": halve(0, "lr")}, "lr from 0.1 to 0.05"),
        ({"before_steps": halve(0, "momentum")}, "momentum from 0.9 to 0.45"),
        ({"between_steps": halve(1, "lr")}, "lr from 0.01 to 0.005"),
    ],
)
def test_late_hyperparameter_is_refused(loop, message):
    with pytest.raises(lu.ArgumentError, match=rf"{message}.*before backward\(\)"):
        train_with_two(make_mlp(), pass_both, **loop)


def test_update_that_waits_for_the_first_step_takes_the_hyperparameters_of_that_time():
    waiting = partial(pass_both, micro_batches=2)
    model, reference = make_twins()
    train_with_two(model, waiting, before_steps=halve(1, "lr"))
    train_with_two(reference, stay_plain, before_steps=halve(1, "lr"))
    assert_same_weights(model, reference)
    with pytest.raises(lu.ArgumentError, match="already made that update"):
        train_with_two(model, waiting, between_steps=halve(1, "lr"))


def test_parameters_that_join_the_optimizer_start_without_their_earlier_gradients():
    def run(model, port, clear):
        optimizer = optim.SGD(model[4].parameters(), lr=0.1)
        with port(model, optimizer):
            for index, batch in enumerate(make_batches(4)):
                if index == 2:
                    optimizer.add_param_group({"params": model[0].parameters()})
                compute_loss(model, *batch).backward()
                optimizer.step()
                clear()

    model, reference = make_twins()
    run(model, lu.layerwise, lambda: None)
    run(reference, stay_plain, reference.zero_grad)
    assert_same_weights(model, reference)


def test_wrapper_around_the_contexts_optimizer_is_reported():
    class Wrapper(optim.Optimizer):
        def __init__(self, inner):
            super().__init__(inner.param_groups, {})
            self.inner = inner

        def step(self):
            self.inner.step()

    model = make_mlp()
    wrapper = Wrapper(optim.SGD(model.parameters()))
    with lu.layerwise(model, wrapper.inner), pytest.warns(UserWarning, match="Wrapper around one"):
        train(model, make_batches(1), optimizer=wrapper)


def compile_step(step):
    torch.compiler.reset()
    return torch.compile(step, backend="eager")


@pytest.mark.parametrize("loop", [{"between_steps": halve(0, "lr")}, {"wrap": compile_step}], ids=["rate", "compiled"])
def test_correct_loop_with_two_optimizers_is_exact_and_quiet(loop):
    model, reference = make_twins()
    train_with_two(model, pass_both, **loop)
    train_with_two(reference, stay_plain, **loop | {"wrap": lambda step: step})
    assert_same_weights(model, reference)


def clip_norm(model, limit=0.5):
    clip_grad_norm_(model.parameters(), limit)


def clip_value(model, limit=0.01):
    clip_grad_value_(parameters=model.parameters(), clip_value=limit)


def clip_filled_grads(model):
    for parameter in model.parameters():
        parameter.grad = torch.zeros_like(parameter)
    clip_norm(model)


REFUSED = [  # The context's options, backward passes per step, the loop's clipping, and the advice.
    ({"update": "layer"}, 4, None, "Pass {}micro_batches=4"),
    ({"update": "block", "micro_batches": 3}, 4, None, "Pass {}micro_batches=4"),
    ({"update": "layer"}, 1, clip_norm, "Pass {}max_grad_norm=0.5 and update='block'"),
    ({"update": "block"}, 1, clip_filled_grads, "Pass {}max_grad_norm=0.5 and update='block'"),
    ({"update": "block", "max_grad_norm": 2}, 1, clip_norm, "Pass {}max_grad_norm=0.5 and update='block'"),
    ({"update": "block", "max_grad_norm": 0.5}, 1, lambda model: clip_norm(model[0]), "Pass {}max_grad_norm.*exactly"),
    ({"update": "layer"}, 1, clip_value, r"clip_grad_value_ has no effect.*Use {}tensor hooks.*\(-0.01, 0.01\)"),
    ({"update": "block", "micro_batches": 2}, 2, clip_value, "Use {}tensor hooks"),
]


def check_refusals(context, other_mode):
    for options, passes, clip, advice in REFUSED:
        model, reference = make_twins()
        optimizer = optim.SGD(model.parameters(), lr=0.1)
        with (
            pytest.raises(lu.ArgumentError, match=advice.format(other_mode)),
            context(model, optimizer, **options),
        ):
            train(model, make_batches(passes))
            if clip:
                clip(model)
            optimizer.step()

        # The context has left no gradient, hook or patch behind.
        reference.load_state_dict(model.state_dict())
        for each, stepper in [(model, optimizer), (reference, optim.SGD(reference.parameters(), lr=0.1))]:
            train_epochs(each, stepper, batches=4, before_step=partial(clip_value, each))
        assert_same_weights(model, reference)
        with context(model, optimizer, **options):
            pass


def test_clipping_or_accumulation_without_effect_is_refused_in_the_first_step():
    check_refusals(lu.layerwise, "")


def test_layup_first_advises_step_mode():
    lu.launch(check_refusals, 1, lu.layup, "update='step', or ")


def test_value_clipping_is_refused_with_a_rule():
    model = make_mlp()
    with pytest.raises(lu.ArgumentError, match="tensor hooks"), lu.layerwise(model):
        train(model, make_batches(1))
        clip_value(model)


def test_loop_can_continue_after_a_refusal():
    model = make_mlp()
    optimizer = optim.SGD(model.parameters())
    with lu.layerwise(model, optimizer) as context:
        with pytest.raises(lu.ArgumentError):
            train(model, make_batches(2), optimizer=optimizer, micro_batches=2)
        train(model, make_batches(2), optimizer=optimizer)
    assert context.steps == 4


@pytest.mark.parametrize(
    ("micro_batches", "clip"),
    [(3, clip_value), (3, partial(clip_norm, limit=0.01)), (2, partial(clip_value, limit=torch.inf))],
)
def test_clipping_that_finds_its_gradients_or_has_no_limit_matches_torch(micro_batches, clip):
    model, reference = make_twins()
    optimizer = optim.SGD(model.parameters(), lr=0.1)
    expected = optim.SGD(reference.parameters(), lr=0.1)
    with lu.layerwise(model, optimizer, micro_batches=micro_batches):
        train_epochs(model, optimizer, every=2, before_step=partial(clip, model))
    train_epochs(reference, expected, every=2, before_step=partial(clip, reference))
    assert_same_weights(model, reference)


def test_clipping_of_a_branch_that_no_pass_has_reached_is_accepted():
    models = nn.ModuleList([make_mlp(), make_mlp()])
    optimizer = optim.SGD(models.parameters())
    with lu.layerwise(models, optimizer):
        train(models[0], make_batches(1))
        clip_norm(models[1])
        clip_value(models[1])
        optimizer.step()


def test_clipping_of_scaled_gradients_is_reported_but_not_refused():
    model = make_mlp()
    scaler = torch.amp.GradScaler("cpu", 4.0)
    optimizer = optim.SGD(model.parameters())
    with lu.layerwise(model, optimizer, micro_batches=2, scaler=scaler):
        scaler.scale(compute_loss(model, *make_batches(1)[0])).backward()
        with pytest.warns(UserWarning, match="not yet unscaled"):
            clip_value(model, 0.01 * scaler.get_scale())
        optimizer.step()


def test_optimizer_that_calls_its_base_class_makes_one_update():
    class Subclass(optim.SGD):
        def step(self, closure=None):
            return super().step(closure)

    model, reference = make_twins()
    train(reference, make_batches(3), optimizer=optim.SGD(reference.parameters(), lr=0.1))
    optimizer = Subclass(model.parameters(), lr=0.1)
    with lu.layerwise(model, optimizer):
        train(model, make_batches(3), optimizer=optimizer)
    assert_same_weights(model, reference)


def test_gradients_that_remain_on_exit_are_reported_unless_the_loop_has_failed():
    model = make_mlp()
    with pytest.warns(UserWarning, match="last 2 of micro_batches=4"), lu.layerwise(model, micro_batches=4):
        train(model, make_batches(6))
    with pytest.raises(KeyError), lu.layerwise(model, micro_batches=4):
        train(model, make_batches(6))
        raise KeyError


@pytest.mark.parametrize("is_first", [False, True])
@pytest.mark.parametrize("has_own_context", [False, True])
def test_gradient_outside_the_model_does_not_hide_useless_clipping(is_first, has_own_context):
    model, other = nn.Linear(2, 2), nn.Linear(2, 1)
    parameters = list(nn.ModuleList([other, model] if is_first else [model, other]).parameters())
    outer = lu.layerwise(other, optim.SGD(other.parameters()), micro_batches=2) if has_own_context else nullcontext()
    with outer, lu.layerwise(model):
        (model(torch.ones(2)).sum() + other(torch.ones(2)).sum()).backward()
        clip_grad_norm_(other.parameters(), 0.1)  # This one works.
        with pytest.raises(lu.ArgumentError, match="clip_grad_norm_ has no effect"):
            clip_grad_norm_(parameters, 0.01)
        other(torch.ones(2)).sum().backward()


def test_leftover_gradient_of_a_frozen_layer_does_not_hide_useless_clipping():
    model = make_mlp()
    train(model, make_batches(1))
    model[0].requires_grad_(False)
    with pytest.raises(lu.ArgumentError, match="clip_grad_norm_ has no effect"), lu.layerwise(model):
        train(model, make_batches(1))
        assert model[0].weight.grad is not None
        clip_grad_norm_(model.parameters(), 0.01)


def test_other_models_and_later_code_use_plain_torch():
    model, other = make_twins()
    optimizer = optim.Adam(model.parameters())
    scheduler = optim.lr_scheduler.StepLR(optimizer, 1)
    originals = (optimizer.step, nn.utils.clip_grads_with_norm_, nn.utils.clip_grad._clip_grads_with_norm_)
    with lu.layerwise(model, optimizer, update="block", max_grad_norm=0.01):
        train(model, make_batches(1), optimizer=optimizer)
        scheduler.step()
        train(other, make_batches(1))
        clip_grad_norm_(other.parameters(), 0.01)
        assert nn.utils.get_total_norm([p.grad for p in other.parameters()]) == pytest.approx(0.01, rel=1e-3)
        clip_value(other, 1e-4)
        assert max(p.grad.abs().max() for p in other.parameters()) == pytest.approx(1e-4)
        optim.Adam(other.parameters()).step()
    assert (optimizer.step, nn.utils.clip_grads_with_norm_, nn.utils.clip_grad._clip_grads_with_norm_) == originals


def test_evaluation_mode_is_checked_at_the_first_backward_pass():
    model = nn.Sequential(make_mlp(), nn.Dropout()).eval()
    with lu.layerwise(model):
        compute_loss(model, *make_batches(1)[0])
        train(model.train(), make_batches(1))
    with lu.layerwise(model), pytest.warns(UserWarning, match="evaluation mode"):
        train(model.eval(), make_batches(1))


@pytest.mark.parametrize("is_unwrapped", [False, True])
def test_ddp_wrapper_is_reported_even_if_the_context_gets_the_inner_model(is_unwrapped):
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    try:
        wrapper = nn.parallel.DistributedDataParallel(make_mlp())
        with lu.layerwise(wrapper.module if is_unwrapped else wrapper), torch.no_grad():
            with pytest.warns(UserWarning, match="DistributedDataParallel"):
                compute_loss(wrapper, *make_batches(1)[0])
    finally:
        torch.distributed.destroy_process_group()


def test_compiled_clipping_runs_in_a_context_that_replaces_it():
    torch.compiler.reset()
    model = nn.Linear(2, 1, bias=False)
    nn.init.zeros_(model.weight)
    clip = torch.compile(lambda: nn.utils.clip_grad_norm_(model.parameters(), 0.5), backend="eager")
    with lu.layerwise(model, torch.optim.SGD(model.parameters(), lr=1), update="block", max_grad_norm=0.5):
        model(torch.ones(2)).sum().backward()
        clip()
    assert model.weight.norm().item() == pytest.approx(0.5)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda model, loss: nn.utils.clip_grad_norm_(model.parameters(), 0.5), "clip_grad_norm_ has no effect"),
        (lambda model, loss: nn.utils.clip_grad_value_(model.parameters(), 0.5), "clip_grad_value_ has no effect"),
        (lambda model, loss: torch.amp.GradScaler("cpu").scale(loss), "GradScaler would multiply"),
    ],
    ids=["norm", "value", "scaler"],
)
def test_compiled_calls_are_rejected_like_eager_ones(call, message):
    warnings.filterwarnings("ignore", "The .grad attribute")  # The compiler inspects the loss.
    torch.compiler.reset()
    model = nn.Linear(2, 1)
    with lu.layerwise(model, torch.optim.SGD(model.parameters(), lr=1)):
        loss = model(torch.ones(2)).sum()
        loss.backward()
        with pytest.raises(lu.ArgumentError, match=message):
            torch.compile(call, backend="eager")(model, loss)


@pytest.mark.slow
def test_context_with_a_builtin_rule_does_not_import_the_compiler():
    code = """
import sys, torch, minilayup as lu
model = torch.nn.Linear(2, 1)
with lu.layerwise(model, lu.rules.SGD()):
    model(torch.ones(2)).sum().backward()
print("torch._dynamo" in sys.modules)
"""
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "False\n"
