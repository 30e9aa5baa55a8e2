"""The hooks of `lu.layerwise` do not interfere with copying, saving or compiling the model."""

import copy
import io
import pickle
import warnings
from contextlib import ExitStack

import pytest
import torch
from torch import nn

import minilayup as lu
from minilayup.loops.forward_hooks import ForwardHooks
from tests.loops.common import OPTIMIZERS, assert_same_weights, make_batches, make_mlp, train


def save_and_load(model):
    file = io.BytesIO()
    torch.save(model, file)
    file.seek(0)
    return torch.load(file, weights_only=False)


def pickle_and_unpickle(model):
    return pickle.loads(pickle.dumps(model))


@pytest.mark.parametrize("make_copy", [copy.deepcopy, save_and_load, pickle_and_unpickle])
def test_copy_made_inside_the_context_is_an_ordinary_model(make_copy):
    model = make_mlp()
    first_batch, second_batch = make_batches(2)
    with lu.layerwise(model) as context:
        train(model, [first_batch])
        model_copy = make_copy(model)
        assert_same_weights(model_copy, model)

        expected = copy.deepcopy(model_copy)
        train(model, [second_batch])
        assert_same_weights(model_copy, expected)
        train(model_copy, [first_batch])
        assert_same_weights(model_copy, expected)
        assert context.steps == 2

    for module in model_copy.modules():
        assert not module._forward_pre_hooks
        assert not module._forward_hooks
    for parameter in model_copy.parameters():
        assert parameter.grad is not None
        assert not parameter._post_accumulate_grad_hooks


def test_swa_averaged_model_tracks_the_weights():
    model = make_mlp()
    averaged = torch.optim.swa_utils.AveragedModel(model)
    history = []
    with lu.layerwise(model):
        for batch in make_batches(4):
            train(model, [batch])
            averaged.update_parameters(model)
            history.append(model[0].weight.detach().clone())
    torch.testing.assert_close(averaged.module[0].weight.detach(), torch.stack(history).mean(0))


def wrap_blocks(model, **options):
    for index, block in enumerate(model):
        model[index] = torch.compile(block, **options)
    return model


def compile_blocks_in_place(model, **options):
    for block in model:
        block.compile(**options)
    return model


def compile_in_place(model, **options):
    model.compile(**options)
    return model


def compile_function(model, **options):
    return torch.compile(lambda x: model(x), **options)


class Stack(nn.ModuleList):
    """``nn.Sequential`` as user code. `Module.compile` skips PyTorch's own modules."""

    def forward(self, x):
        for module in self:
            x = module(x)
        return x


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Applying torch.compile to the whole model")  # Some cases do so on purpose.
@pytest.mark.parametrize(
    "compile_model", [wrap_blocks, compile_blocks_in_place, torch.compile, compile_in_place, compile_function]
)
def test_compiled_model_matches_torch_optim(compile_model, backend="aot_eager"):
    torch.compiler.reset()
    torch.manual_seed(0)
    model = Stack(Stack([nn.Linear(12, 12), nn.Tanh()]) for _ in range(3))
    model[0].requires_grad_(False)
    reference = copy.deepcopy(model)
    rule, make_optimizer = OPTIMIZERS["momentum"]

    def unfreeze_halfway(model):
        yield from make_batches(2)
        model.requires_grad_(True)
        yield from make_batches(2)

    compiled = compile_model(model, backend=backend, fullgraph=True)
    with lu.layerwise(model, rule) as context:
        train(compiled, unfreeze_halfway(model))
    train(reference, unfreeze_halfway(reference), optimizer=make_optimizer(reference.parameters()))

    assert context.steps == 4
    torch.testing.assert_close(list(model.parameters()), list(reference.parameters()), rtol=0, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("compile_model", [torch.compile, compile_in_place])
def test_hooks_run_once_around_a_compiled_model(compile_model):
    torch.compiler.reset()
    model = Stack([nn.Linear(2, 2)])
    compiled = compile_model(model, backend="eager")
    calls = []
    with ExitStack() as stack:
        ForwardHooks(model, lambda: calls.append("before"), lambda *_: calls.append("after"), lambda: None, stack)
        compiled(torch.ones(2))
    compiled(torch.ones(2))
    assert calls == ["before", "after"]


@pytest.mark.sampled
@pytest.mark.filterwarnings("ignore:Applying torch.compile to the whole model")
@pytest.mark.parametrize("compile_model", [wrap_blocks, compile_blocks_in_place, torch.compile, compile_function])
def test_one_context_per_epoch_compiles_once(compile_model):
    """This relies on private tables of PyTorch."""
    torch.compiler.reset()
    warnings.filterwarnings("error", ".*global hooks")
    graphs = []
    model = Stack([Stack([nn.Linear(12, 4)])])
    compiled = compile_model(model, backend=lambda graph, inputs: graphs.append(graph) or graph, fullgraph=True)
    for _ in range(10):
        with lu.layerwise(model) as context, lu.layerwise(make_mlp()):
            train(compiled, make_batches(1))
        assert context.steps == 1
    assert len(graphs) == 1


def test_overlapping_hooks_act_like_those_of_the_public_interface():
    first, second = nn.Linear(2, 2), nn.Linear(2, 2)
    calls = []
    stacks = [ExitStack(), ExitStack()]
    hooks = [
        ForwardHooks(model, lambda: None, lambda inputs, _: calls.append(inputs), lambda: None, stack)
        for model, stack in zip((first, second), stacks)
    ]
    stacks[0].close()
    x = torch.ones(2)
    with nn.modules.module.register_module_forward_hook(lambda *_: calls.append("user")):
        first(x)
        second(input=x)
    with pytest.raises(RuntimeError):
        second(torch.ones(3))
    assert hooks[1]._outermost is None
    stacks[1].close()
    second(x)
    assert calls == ["user", [x], "user"]
    assert not nn.modules.module._has_any_global_hook()
