"""Splitting and moving nested batches."""

from collections import namedtuple
from typing import Any

import pytest
import torch

from minilayup.data import split, to_device
from minilayup.errors import ArgumentError

X = torch.arange(12.0).view(6, 2)
Y = torch.tensor([2, 0, 1, 2, 0, 1])


Pair = namedtuple("Pair", "x y")


def test_split_preserves_structure_and_samples() -> None:
    batch = {"pair": Pair(X, Y), "list": [X, (Y,)]}
    parts = split(batch, 3)
    assert len(parts) == 3
    assert all(isinstance(part["pair"], Pair) and type(part["list"]) is list for part in parts)
    assert torch.equal(torch.cat([part["pair"].x for part in parts]), X)
    assert torch.equal(torch.cat([part["list"][1][0] for part in parts]), Y)
    assert torch.equal(split((X, Y), 1)[0][0], X)


@pytest.mark.parametrize(
    ("batch", "parts", "message"),
    [
        ((X, Y), 4, "6 samples .* 4 equal"),
        (X, 0, "parts=0"),
        (X[:0], 2, "0 samples"),
        ((X, "a"), 2, "first dimension.*got str"),
    ],
)
def test_split_rejects_invalid_arguments(batch: Any, parts: int, message: str) -> None:
    with pytest.raises(ArgumentError, match=message):
        split(batch, parts)


def test_to_device_passes_other_values_through() -> None:
    moved = to_device({"x": (X, [Y]), "name": "a", "n": 3}, "meta")
    assert moved["x"][0].device.type == moved["x"][1][0].device.type == "meta"
    assert moved["name"] == "a"
    assert moved["n"] == 3


def test_split_keeps_one_tuple_per_sample_whole() -> None:
    assert [sizes for _, sizes in split((torch.arange(2), [(1, 2), (3, 4)]), 2)] == [[(1, 2)], [(3, 4)]]
