"""The built-in optimizers match ``torch.optim``, fused or not."""

from dataclasses import dataclass

import pytest
import torch
from torch import nn

from minilayup import rules
from minilayup.errors import ArgumentError

from .optimizers.common import assert_same_weights, make_model, make_replica, train_plain, train_with_rule

settings = pytest.mark.parametrize(
    ("name", "options"),
    [
        ("SGD", {}),
        ("SGD", {"momentum": 0.9, "dampening": 0.2}),
        ("SGD", {"momentum": 0.9, "nesterov": True, "weight_decay": 0.1}),
        ("AdamW", {}),
    ],
)


@settings
@pytest.mark.parametrize("fused", [None, True])
def test_matches_torch_with_mixed_dtypes_and_strides(name, options, fused):
    model = make_model()
    model.append(nn.Conv2d(3, 4, 3).to(memory_format=torch.channels_last))
    model.extend(nn.Linear(9, 9, dtype=dtype) for dtype in (torch.bfloat16, torch.float16))
    model.append(nn.Linear(9, 9, dtype=torch.float64))
    actual = train_with_rule(model, getattr(rules, name)(0.1, fused=fused, **options))
    train_plain(model, getattr(torch.optim, name)(model.parameters(), 0.1, fused=fused, **options))
    assert_same_weights(actual, model)


@settings
def test_fused_supports_complex_and_initially_unused_parameters(name, options):
    model = make_model().append(nn.Linear(3, 3, dtype=torch.complex64))
    actual = train_with_rule(model, getattr(rules, name)(0.1, fused=True, **options), range(1, 6))
    train_plain(model, getattr(torch.optim, name)(model.parameters(), 0.1, **options), range(1, 6))
    assert_same_weights(actual, model, atol=1e-6)


@pytest.mark.parametrize("fused", [None, True])
@pytest.mark.parametrize("momentum", [0, 0.9])
def test_sgd_supports_sparse_gradients(fused, momentum):
    model = make_model()
    actual = train_with_rule(model, rules.SGD(0.1, momentum, fused=fused), sparse=["2.weight"])
    train_plain(model, torch.optim.SGD(model.parameters(), 0.1, momentum), sparse=["2.weight"])
    assert_same_weights(actual, model, atol=1e-6 if fused or momentum else 0)


@pytest.mark.parametrize("rule", [rules.SGD(weight_decay=0.1), rules.AdamW()])
def test_sparse_gradients_are_rejected_where_torch_fails(rule):
    with pytest.raises(ArgumentError, match="'table' has sparse gradients"):
        rule.for_sparse(["table"])


def test_subclasses_get_one_layer_at_a_time():
    sizes = []

    @dataclass(frozen=True)
    class Recording(rules.SGD):
        def apply(self, tensors, grads, state, lr):
            sizes.append(len(tensors))

    train_with_rule(make_model(), Recording(), range(1))
    assert sizes == [1, 2, 1, 2]


def test_step_all_adds_to_the_running_sum_of_steps():
    replica, _ = make_replica(nn.Linear(2, 2, bias=False), rules.SGD())
    [layer] = replica.layers
    layer.steps = torch.zeros_like(layer.flat)
    rules.SGD().step_all([layer], [[torch.ones(2, 2)]], 0.5)
    torch.testing.assert_close(layer.steps[:4], torch.full((4,), -0.5))


def test_fused_is_validated_and_shown_only_if_set():
    assert repr(rules.AdamW()) == "AdamW(lr=0.001, betas=(0.9, 0.999), eps=1e-08, weight_decay=0.01)"
    assert repr(rules.SGD(fused=False)).endswith("dampening=0.0, fused=False)")
    with pytest.raises(ArgumentError, match="fused='yes'"):
        rules.SGD(fused="yes")


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_fused_sgd_updates_every_16_bit_weight(dtype):
    weights = torch.ones(70, dtype=dtype)
    rules.SGD(fused=True).apply([weights], [torch.ones_like(weights)], [None], 0.5)
    assert weights.tolist() == [0.5] * 70
