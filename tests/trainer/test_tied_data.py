"""Parameters that share memory would be untied by the first copy of the model, so they are refused."""

import pytest
import torch
from recipes import assert_same, make_task, train, train_plain
from torch import nn

import minilayup as lu


def create(first, second):
    model = nn.Sequential(nn.Linear(6, 6), nn.Linear(6, 6), nn.Linear(6, 3))
    table = torch.randn(12, 12) / 4
    model[0].weight.data, model[1].weight.data = first(table), second(table)
    return model


TIED = {
    "same": (lambda t: t[:6, :6], lambda t: t[:6, :6]),
    "transposed": (lambda t: t[:3].view(6, 6), lambda t: t[:3].view(6, 6).T),
    "overlapping": (lambda t: t[:3].view(6, 6), lambda t: t[2:5].view(6, 6)),
}
SEPARATE = {
    "adjacent": (lambda t: t[:3].view(6, 6), lambda t: t[3:6].view(6, 6)),
    "interleaved": (lambda t: t[:6, :6], lambda t: t[:6, 6:]),
}


@pytest.mark.parametrize("is_instance", [False, True])
@pytest.mark.parametrize("kind", TIED)
def test_shared_elements_are_refused(kind, is_instance):
    with pytest.raises(lu.ArgumentError, match=r"'0\.weight' and '1\.weight' share memory"):
        train(make_task(create(*TIED[kind]) if is_instance else lambda: create(*TIED[kind])))


@pytest.mark.parametrize("kind", SEPARATE)
def test_separate_parts_of_one_tensor_train(kind):
    result = train(make_task(lambda: create(*SEPARATE[kind])))
    assert_same(result.model, train_plain(lambda: create(*SEPARATE[kind])), atol=1e-6)
