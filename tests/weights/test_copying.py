"""Copies of a model keep its hooks and compiled blocks, and share frozen weights until something writes to them."""

import threading
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from recipes import ENGINES, assert_same, loss, make_task, mlp, train, train_plain
from torch import nn

import minilayup as lu
from minilayup.weights.copying import address, copy_model, lazy_clone


def add_decay(parameter, grad):
    return grad + 0.5 * parameter.detach()


def halve_gradient(parameter):
    parameter.grad.mul_(0.5)


def hooked():
    model = mlp()
    model[0].weight.register_hook(lambda grad: grad.clamp(-0.001, 0.001))
    model[0].bias.register_hook(lambda grad, p=model[0].bias: add_decay(p, grad))
    model[2].weight.register_hook(partial(add_decay, model[2].weight))
    model[2].bias.register_hook(lambda grad: add_decay(model[2].bias, grad))
    helper = SimpleNamespace(parameters=dict(model.named_parameters()))
    model[4].bias.register_hook(lambda grad, *, helper=helper: add_decay(helper.parameters["4.bias"], grad))
    model[4].weight.register_post_accumulate_grad_hook(halve_gradient)
    return model


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("is_template", [False, True])
def test_tensor_hooks_run_and_see_the_current_weights(engine, is_template):
    torch.manual_seed(0)
    task = make_task(hooked() if is_template else hooked)
    assert_same(train(task, lu.LayUp(1), engine=engine).model, train_plain(hooked))


def frozen_middle():
    model = mlp()
    model[2].requires_grad_(False)
    return model


@pytest.mark.parametrize("engine", ["virtual", "threads"])
def test_replicas_and_evaluations_share_frozen_weights(engine, tmp_path):
    model = frozen_middle()
    addresses = set()

    def record(module, batch):
        addresses.add(address(module[2].weight))
        return loss(module, batch)

    result = train(make_task(model, record), lu.LayUp(3), engine=engine, save=tmp_path / "run.pt", save_every=48)
    assert addresses == {address(model[2].weight)}
    result.model[2].weight.zero_()  # As merging an adapter would.
    assert model[2].weight.all()


def test_replica_of_several_threads_is_not_copy_on_write():
    is_lazy = set()

    def record(module, batch):
        if threading.current_thread() is not threading.main_thread():
            is_lazy.update(map(torch._C._is_cow_tensor, module.parameters()))
        return loss(module, batch)

    train(make_task(frozen_middle, record), lu.Hogwild(2))
    assert is_lazy == {False}  # Concurrent first writes would abort the interpreter.


def test_late_write_to_a_frozen_weight_stays_in_its_replica():
    model = frozen_middle()
    model.register_buffer("calls", torch.zeros(()))

    def write_at_third_step(module, batch):
        if module.training and module.calls.add_(1) == 3:
            module[2].bias.data.add_(1)
        return loss(module, batch)

    initial = model[2].bias.clone()
    result = train(make_task(model, write_at_third_step), lu.SyncSGD(2))
    assert torch.equal(result.model[2].bias, initial + 1)
    assert torch.equal(model[2].bias, initial)


def test_module_that_a_factory_reuses_is_not_trained():
    model = mlp()
    before = copy_model(model)
    train(make_task(lambda: model))
    assert_same(model, before)


def test_lazy_clone_leaves_numpy_views_attached():
    tensor = torch.zeros(3)
    array = tensor.numpy()
    clone = lazy_clone(tensor)
    tensor.add_(1)
    assert array.tolist() == [1, 1, 1]
    assert clone.tolist() == [0, 0, 0]


def test_lazy_clone_leaves_shared_memory_attached():
    tensor = torch.zeros(3).share_memory_()
    clone = lazy_clone(tensor)
    tensor.add_(1)
    assert tensor.is_shared()
    assert clone.tolist() == [0, 0, 0]


@pytest.mark.slow
@pytest.mark.parametrize("in_place", [False, True])
def test_compiled_blocks_keep_weights_and_staleness(in_place):
    calls = []

    def backend(graph, inputs):
        return lambda *args: calls.append(torch.is_grad_enabled()) or graph(*args)

    def make_model(is_compiled):
        blocks = [nn.Sequential(nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 6)) for _ in range(3)]
        if is_compiled:
            blocks = [
                b.compile(backend=backend) or b if in_place else torch.compile(b, backend=backend) for b in blocks
            ]
        return nn.Sequential(*blocks)

    torch.compiler.reset()
    eager, compiled = (train(make_task(partial(make_model, c)), lu.Hogwild(2), layers="block") for c in (False, True))
    assert_same(compiled.model, eager.model)
    assert compiled.staleness() == eager.staleness()
    assert sum(calls) == 3 * (12 + 1)  # One graph per block, for each step and the trial batch.
