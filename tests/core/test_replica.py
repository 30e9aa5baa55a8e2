"""A replica stores the parameters of each layer in one flat tensor."""

import pytest
import torch
from core_cases import assert_equal_weights, make_model, make_replica
from torch import nn

from minilayup.core.replica import ALIGNMENT, Layer, create_layers


def test_each_module_with_parameters_is_one_layer():
    layers = make_replica().layers
    assert [(layer.index, layer.name) for layer in layers] == [(0, "0"), (1, "2")]
    assert [tensor.shape for tensor in layers[0].tensors] == [(16, 8), (16,)]


def test_tied_parameter_is_in_one_layer_and_frozen_parameter_in_none():
    first, tied, frozen = (nn.Linear(2, 2) for _ in range(3))
    tied.weight = first.weight
    frozen.requires_grad_(False)
    layers = create_layers(nn.Sequential(first, tied, frozen))
    assert {layer.name: len(layer.parameters) for layer in layers} == {"0": 2, "1": 1}


def test_replica_starts_with_the_weights_of_the_model():
    assert_equal_weights(make_replica().module, make_model())


def test_writing_to_the_flat_tensor_changes_the_module():
    replica = make_replica()
    replica.layers[0].flat.fill_(7)
    assert (replica.module[0].weight == 7).all()
    assert (replica.module[0].bias == 7).all()


def test_parameters_keep_their_memory_format_and_alignment():
    (layer,) = create_layers(nn.Conv2d(3, 5, 3).to(memory_format=torch.channels_last))
    weight, bias = layer.tensors
    assert weight.is_contiguous(memory_format=torch.channels_last)
    assert (bias.data_ptr() - weight.data_ptr()) % ALIGNMENT == 0


def test_layer_with_two_dtypes_is_an_error():
    with pytest.raises(ValueError, match="Layer 'head' mixes the dtypes"):
        Layer(0, "head", [nn.Parameter(torch.ones(1)), nn.Parameter(torch.ones(1).double())])
