"""Random edits of nested attributes reach another copy, directly, through a record and as a series of updates."""

import copy
import random
from collections import deque
from types import SimpleNamespace

import pytest
import torch
from stateful import describe
from torch import nn

from minilayup.core.support.model_state.copier import LOG_LENGTH
from minilayup.host.packing import pack, unpack
from minilayup.runtime.model_state.changes import ChangeCopier, ComparableCopy, find_changes, transfer
from minilayup.runtime.model_state.encoding import apply_record, encode


def draw(rng, depth=2):
    leaves = [None, rng.random(), rng.randrange(3), "text", torch.full((rng.randrange(3),), rng.random())]
    if depth == 0 or rng.random() < 0.4:
        return rng.choice(leaves)
    items = [draw(rng, depth - 1) for _ in range(rng.choice([0, 1, 3, LOG_LENGTH + 1 if depth == 1 else 2]))]
    return rng.choice([items, tuple(items), deque(items, LOG_LENGTH + 2), dict(enumerate(items))])


def edit(rng, value):
    """Change a value in place or replace it, and return the result."""
    choice = rng.random()
    if isinstance(value, (list, deque, dict)) and choice < 0.9:
        keys = list(value) if isinstance(value, dict) else range(len(value))
        if keys and choice < 0.5:
            key = rng.choice(keys)
            value[key] = edit(rng, value[key])
        elif keys and choice < 0.55:
            first, second = rng.choice(keys), rng.choice(keys)
            value[first], value[second] = value[second], value[first]
        elif keys and choice < 0.6:
            del value[rng.choice(keys)]
        elif isinstance(value, dict):
            value[rng.randrange(100)] = draw(rng, 1)
        else:
            value.append(draw(rng, 1))
        return value
    if isinstance(value, tuple) and value and choice < 0.5:
        edit(rng, rng.choice(value))
        return value
    if isinstance(value, torch.Tensor) and choice < 0.5:
        value.data += 1
        return value
    return draw(rng)


def get_state(copied):
    return describe([copied.model.first, copied.model.helper])


@pytest.mark.parametrize("seed", range(40))
def test_random_edits_arrive(seed):
    rng = random.Random(seed)
    model = nn.Linear(1, 1)
    model.first, model.helper = draw(rng), SimpleNamespace(second=draw(rng))
    initial, view, sent, received = (ComparableCopy(copy.deepcopy(model)) for _ in range(4))
    assert not find_changes(initial, view)

    for _ in range(25):
        view.model.first = edit(rng, view.model.first)
        view.model.helper.second = edit(rng, view.model.helper.second)
        expected = get_state(view)
        direct, decoded = ComparableCopy(copy.deepcopy(model)), ComparableCopy(copy.deepcopy(model))
        transfer(initial, view, direct)
        apply_record(unpack(pack(encode(find_changes(initial, view), view))), decoded, None)

        changes = find_changes(sent, view)
        apply_record(encode(changes, view), received, None)
        ChangeCopier(view, sent).apply(changes)
        assert [get_state(each) == expected for each in (view, direct, decoded, sent, received)] == [True] * 5
    assert get_state(initial) == get_state(ComparableCopy(model))


def test_references_to_parts_of_the_model_follow_the_copy():
    model = nn.Sequential(nn.LSTM(2, 2), nn.Linear(2, 2))
    model.blocks, model.by_module, model.step = list(model), {model[1]: 0}, model[1].forward
    initial, view = ComparableCopy(model), ComparableCopy(copy.deepcopy(model))
    assert not find_changes(initial, view)

    view.model.by_module[view.model[1]] += 1
    view.model.best = [view.model[1], view.model[1].weight]
    direct, decoded = ComparableCopy(copy.deepcopy(model)), ComparableCopy(copy.deepcopy(model))
    transfer(initial, view, direct)
    apply_record(encode(find_changes(initial, view), view), decoded, None)
    for target in (direct.model, decoded.model):
        assert target.by_module == {target[1]: 1}
        assert list(map(id, target.best)) == [id(target[1]), id(target[1].weight)]


def test_dict_with_tensors_as_keys_and_values_keeps_its_pairs():
    initial, view, decoded = (ComparableCopy(nn.Linear(1, 1)) for _ in range(3))
    view.model.table = {torch.tensor(1.0): torch.tensor(10.0), torch.tensor(2.0): torch.tensor(20.0)}
    apply_record(encode(find_changes(initial, view), view), decoded, None)
    assert [(key.item(), value.item()) for key, value in decoded.model.table.items()] == [(1, 10), (2, 20)]
