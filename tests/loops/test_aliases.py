"""Loops that point parameters at other tensors, or share their memory, train as with ``torch.optim``."""

import copy
import weakref
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass
from functools import partial

import pytest
import torch
from ranks import TIMEOUT, free_port, map_in_threads
from torch import nn, optim

import minilayup as lu
from tests.loops.common import OPTIMIZERS, assert_same_weights, compute_loss, make_batches, make_twins, train
from tests.loops.test_layup import make_contexts, set_rank

pytestmark = pytest.mark.filterwarnings("error::UserWarning")

RULE, MAKE_OPTIMIZER = OPTIMIZERS["momentum"]


@dataclass(frozen=True)
class FlatSGD(lu.rules.SGD):
    """A user's subclass, which may read the weights from the layer's flat storage."""

    def step(self, layer, grads, lr, state=None):
        assert all(map(torch.equal, layer.unflatten(layer.flat), layer.parameters))
        super().step(layer, grads, lr, state)


class AssigningSGD(optim.SGD):
    """An optimizer that leaves its results in new tensors, as some third-party ones do."""

    def step(self):
        for parameter in self.param_groups[0]["params"]:
            parameter.data = parameter.data.clone()
        super().step()


@pytest.fixture(params=["optimizer", "rule", "custom rule", "layup", "layup with assignments"])
def port(request, monkeypatch):
    """Return a function that creates each kind of context for a model, all with the same momentum SGD."""
    options = {
        "optimizer": {"optimizer": MAKE_OPTIMIZER},
        "rule": {"rule": RULE},
        "custom rule": {"rule": FlatSGD(0.1, 0.9)},
        "layup": {"optimizer": MAKE_OPTIMIZER},
        "layup with assignments": {"optimizer": partial(AssigningSGD, lr=0.1, momentum=0.9)},
    }[request.param]
    if "layup" in request.param:
        return lambda model, **more: make_contexts(monkeypatch, [model], lambda rank: options | more)[0]
    return partial(lu.layerwise, **options)


def validate_without_gradients(model, x, y):
    with torch.no_grad():
        return compute_loss(model, x, y)


def validate_in_inference_mode(model, x, y):
    with torch.inference_mode():
        return compute_loss(model, x, y)


def validate_against_an_attack(model, x, y):
    x = x.clone().requires_grad_()
    return torch.autograd.grad(compute_loss(model, x, y), x)[0].norm()


def train_with_ema(model, optimizer, validate, keep=lambda data: data, dtype=torch.float32):
    """Return the scores of the averaged weights, which are swapped in after each epoch, and those weights."""
    averages = {parameter: parameter.detach().clone() for parameter in model.parameters()}
    scores = []
    for _ in range(3):
        for x, y in make_batches(3):
            train(model, [(x, y)], optimizer=optimizer)
            for parameter, average in averages.items():
                average.lerp_(parameter.data, 0.1)

        trained = {parameter: keep(parameter.data) for parameter in averages}
        for parameter in averages:
            parameter.data = averages[parameter].to(dtype)
        scores += [validate(model, x.to(dtype), y).item() for _ in range(2)]
        for parameter in averages:
            parameter.data = trained[parameter]
    return scores, [average.tolist() for average in averages.values()]


@pytest.mark.sampled
@pytest.mark.parametrize(
    "options",
    [
        {"validate": validate_without_gradients},
        {"validate": validate_in_inference_mode},
        {"validate": compute_loss},
        {"validate": validate_against_an_attack},
        {"validate": compute_loss, "keep": torch.clone},
        {"validate": validate_without_gradients, "dtype": torch.bfloat16},
    ],
)
def test_validation_with_swapped_weights_leaves_training_unchanged(port, options):
    model, reference = make_twins()
    with port(model):
        outcome = train_with_ema(model, None, **options)
    assert outcome == train_with_ema(reference, MAKE_OPTIMIZER(reference.parameters()), **options)
    assert_same_weights(model, reference)


def train_with_weight_noise(model, optimizer, keep):
    torch.manual_seed(1)
    for batch in make_batches(3):
        clean = {parameter: keep(parameter.data) for parameter in model.parameters()}
        for parameter in clean:
            parameter.data = parameter.data + 0.1 * torch.randn_like(parameter)
        compute_loss(model, *batch).backward()
        for parameter in clean:
            parameter.data = clean[parameter]
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.parametrize("port", ["optimizer", "layup", "layup with assignments"], indirect=True)
@pytest.mark.parametrize("keep", [torch.clone, torch.detach])
def test_swap_around_the_backward_pass_gets_advice_that_makes_it_exact(port, keep):
    model, reference = make_twins()
    context = port(other := copy.deepcopy(model))
    advice = "update='step', or micro_batches=2" if isinstance(context, lu.layup) else "micro_batches=2"
    with pytest.warns(UserWarning, match=f"Pass {advice}"), context:
        train_with_weight_noise(other, *context.optimizers, keep)
    with port(model, micro_batches=2) as context:
        train_with_weight_noise(model, *context.optimizers, keep)
    train_with_weight_noise(reference, MAKE_OPTIMIZER(reference.parameters()), keep)
    assert_same_weights(model, reference)


@pytest.mark.parametrize("context", [lu.layerwise, lu.layup])
def test_optimizer_that_assigns_weights_is_not_reported(context, monkeypatch):
    model, reference = make_twins()
    optimizer = AssigningSGD(model.parameters(), lr=0.1)
    set_rank(monkeypatch, 0, 1, free_port())
    with context(model, optimizer):
        train(model, make_batches(2), optimizer=optimizer)
    train(reference, make_batches(2), optimizer=optim.SGD(reference.parameters(), lr=0.1))
    assert_same_weights(model, reference)


def clamp(model):
    for parameter in model.parameters():
        parameter.data = parameter.data.clamp(-0.2, 0.2)


def transpose(model):
    model[2].weight.data = model[2].weight.data.t().contiguous().t()


def permute_in_place(model):
    model[2].weight.data = model[2].weight.data.t()


@pytest.mark.sampled
@pytest.mark.parametrize("assign", [clamp, transpose, permute_in_place])
@pytest.mark.parametrize("keeps_aliases", [False, True])
def test_lasting_assignment_is_trained(port, assign, keeps_aliases):
    def run(model, optimizer):
        aliases = []
        for batch in make_batches(4):
            aliases.append(keeps_aliases and model[0].state_dict())
            assign(model)
            train(model, [batch], optimizer=optimizer)

    model, reference = make_twins()
    with port(model):
        run(model, None)
    run(reference, MAKE_OPTIMIZER(reference.parameters()))
    assert_same_weights(model, reference, atol=1e-6)


def test_fused_optimizer_follows_a_parameter_with_a_new_layout():
    model, reference = make_twins()
    optimizer = MAKE_OPTIMIZER(reference.parameters())
    with lu.layerwise(model, lu.rules.SGD(0.1, 0.9, fused=True)):
        for batch in make_batches(3):
            train(model, [batch])
            train(reference, [batch], optimizer=optimizer)
            transpose(model)
    assert_same_weights(model, reference, atol=1e-6)


def test_assignments_by_the_loop_or_the_optimizer_lose_no_gossip(monkeypatch):
    def run(has_assignments):
        first, second = make_twins()
        optimizer = partial(AssigningSGD if has_assignments else optim.SGD, lr=0.1)
        contexts = make_contexts(monkeypatch, [first, second], lambda rank: {"optimizer": optimizer, "probability": 1})

        def step(rank, batch):
            train([first, second][rank], [batch])
            group = contexts[rank]._group
            assert group.mesh.wait(lambda: not group.transport._unacknowledged, TIMEOUT)

        map_in_threads(lambda context: context.__enter__(), contexts)
        for batch, other in zip(make_batches(3), make_batches(6)[3:]):
            trained = {parameter: parameter.data for parameter in second.parameters() if has_assignments}
            for parameter in trained:
                parameter.data = torch.zeros_like(parameter)
            compute_loss(second, *batch)
            step(0, batch)
            for parameter in list(trained):
                parameter.data = trained.pop(parameter).clone()
            with second[2].register_forward_pre_hook(lambda module, inputs, batch=batch: step(0, batch)):
                step(1, other)
        map_in_threads(lambda context: context.__exit__(None, None, None), contexts)
        return second

    assert_same_weights(run(has_assignments=True), run(has_assignments=False))


@pytest.mark.parametrize("options", [{"optimizer": MAKE_OPTIMIZER}, {"rule": RULE}])
def test_layerwise_trains_assigned_tensors_and_leaves_backups_alone(options):
    def run_reptile(model, optimizer):
        for batches in (make_batches(2), make_batches(3)):
            slow = [parameter.data for parameter in model.parameters()]
            fast = [tensor.clone() for tensor in slow]
            for parameter, tensor in zip(model.parameters(), fast):
                parameter.data = tensor
            train(model, batches, optimizer=optimizer)
            for parameter, start, end in zip(model.parameters(), slow, fast):
                parameter.data = start.lerp_(end, 0.5)

    model, reference = make_twins()
    with lu.layerwise(model, **options):
        run_reptile(model, None)
    run_reptile(reference, MAKE_OPTIMIZER(reference.parameters()))
    assert_same_weights(model, reference)


@pytest.mark.parametrize("options", [{"optimizer": MAKE_OPTIMIZER}, {"rule": RULE}, {"rule": FlatSGD(0.1, 0.9)}])
def test_weights_can_be_swapped_back_after_the_context(options):
    model, reference = make_twins()
    with lu.layerwise(model, **options):
        train(model, make_batches(2))
        trained, model[0].weight.data = model[0].weight.data, torch.zeros(16, 12)
    assert not model[0].weight.any()
    model[0].weight.data = trained
    train(reference, make_batches(2), optimizer=MAKE_OPTIMIZER(reference.parameters()))
    assert_same_weights(model, reference)


def test_layerwise_keeps_no_second_copy_of_the_weights():
    model, _ = make_twins()
    with lu.layerwise(model, RULE) as context:
        replaced = weakref.ref(model[0].weight.untyped_storage())
        clamp(model)
        compute_loss(model, *make_batches(1)[0])
        assert replaced() is None
        assert [flat.untyped_storage().nbytes() for flat in context._replica.flats] == [4, 4, 4]


def make_normalized():
    return nn.Sequential(nn.Linear(12, 16), nn.BatchNorm1d(16), nn.Linear(16, 4))


def train_shared(model, port):
    with port(model):
        train(model, make_batches(3))
    assert all(tensor.is_shared() for tensor in model.state_dict().values())


@pytest.mark.parametrize("options", [{"optimizer": MAKE_OPTIMIZER}, {"rule": RULE}])
def test_another_process_trains_a_model_in_shared_memory(options):
    model, reference = make_twins(make_normalized)
    lu.launch(train_shared, 1, model.share_memory(), partial(lu.layerwise, **options))
    train(reference, make_batches(3), optimizer=MAKE_OPTIMIZER(reference.parameters()))
    assert_same_weights(model, reference, atol=1e-6)  # The rank has another number of intra-op threads.


def test_hogwild_workers_see_each_others_updates():
    def run(port):
        model, _ = make_twins(make_normalized)
        workers = [copy.deepcopy(model) for _ in range(2)]
        for worker in workers:
            worker.load_state_dict(model.state_dict(), assign=True)
        optimizers = [MAKE_OPTIMIZER(worker.parameters()) for worker in workers]
        with ExitStack() as stack:
            for worker, optimizer in zip(workers, optimizers):
                stack.enter_context(port(worker, optimizer))
            for index, batch in enumerate(make_batches(6)):
                train(workers[index % 2], [batch], optimizer=optimizers[index % 2])
        return model

    assert_same_weights(run(lu.layerwise), run(lambda *_: nullcontext()))


def test_custom_rule_warns_that_it_leaves_shared_memory():
    model, _ = make_twins()
    with pytest.warns(UserWarning, match="out of shared memory"), lu.layerwise(model.share_memory(), FlatSGD()):
        train(model, make_batches(1))


def make_tied_through_data():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(12, 16), nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 16), nn.Linear(16, 4))
    model[3].weight.data = model[1].weight.data
    return model


@pytest.mark.parametrize("frozen", [None, 1, 3])
@pytest.mark.parametrize("name", ["momentum", "adamw"])
@pytest.mark.parametrize("form", [0, 1], ids=["rule", "optimizer"])
def test_parameters_tied_through_data_train_as_in_plain_pytorch(form, name, frozen):
    model, reference = make_tied_through_data(), make_tied_through_data()
    if frozen:
        model[frozen].requires_grad_(False)
        reference[frozen].requires_grad_(False)
    train(reference, make_batches(), optimizer=OPTIMIZERS[name][1](reference.parameters()))
    with lu.layerwise(model, OPTIMIZERS[name][1] if form else OPTIMIZERS[name][0]):
        train(model, make_batches())
    assert_same_weights(model, reference, atol=0 if form else 1e-6)


def test_tied_frozen_parameters_delay_no_update():
    model = make_tied_through_data()
    model[1:4].requires_grad_(False)
    before = model[4].weight.clone()
    is_updated = []
    model[0].weight.register_hook(lambda grad: is_updated.append(not model[4].weight.equal(before)))
    with lu.layerwise(model, RULE):
        train(model, make_batches(1))
    assert is_updated == [True]


@pytest.mark.parametrize(("context", "rule"), [(lu.layerwise, FlatSGD()), (lu.layup, RULE)])
def test_flat_storage_rejects_parameters_that_it_would_untie(context, rule):
    model = make_tied_through_data()
    with pytest.raises(lu.ArgumentError, match=r"'1\.weight' and '3\.weight' share memory"), context(model, rule):
        pass
    assert model[3].weight.data_ptr() == model[1].weight.data_ptr()
