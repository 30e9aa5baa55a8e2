"""The hooks of `lu.layerwise` do not interfere with copying, saving or compiling the model."""

import copy
import io
import pickle

import pytest
import torch

import minilayup as lu
from tests.runtime.loops.common import assert_same_weights, make_batches, make_mlp, train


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


@pytest.mark.slow
def test_compiled_model_matches_the_eager_model():
    torch.manual_seed(0)
    model = make_mlp()
    reference = copy.deepcopy(model)
    with lu.layerwise(model) as context:
        train(torch.compile(model, backend="eager"), make_batches(3))
        assert context.steps == 3
    with lu.layerwise(reference):
        train(reference, make_batches(3))
    assert_same_weights(model, reference, atol=1e-6)
