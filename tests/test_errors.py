"""Argument checks report the value, the allowed values and the closest valid name."""

import math
from typing import Any

import numpy as np
import pytest
import torch

from minilayup.errors import ArgumentError, DataError, check_type, choose, number, positive_int


def test_choose_accepts_any_iterable_of_names() -> None:
    assert choose("model", "cnn", ("mlp", "cnn")) == "cnn"
    assert choose("model", "cnn", {"cnn": 1}) == "cnn"
    assert choose("model", "cnn", (name for name in ["mlp", "cnn"])) == "cnn"


def test_choose_suggests_the_closest_name() -> None:
    with pytest.raises(ArgumentError) as error:
        choose("model", "cnm", ["mlp", "cnn", "resnet18"])
    assert str(error.value) == ("model='cnm' is not known. Did you mean 'cnn'? Allowed: 'mlp', 'cnn', 'resnet18'.")
    with pytest.raises(ArgumentError, match="Did you mean 'resnet18'"):
        choose("model", "ResNet-18", ["mlp", "cnn", "resnet18"])


@pytest.mark.parametrize("value", ["xyzzy", "", None, 3, ["cnn"]])
def test_choose_suggests_nothing_if_no_name_is_close(value: object) -> None:
    with pytest.raises(ArgumentError) as error:
        choose("model", value, ["mlp", "cnn"])
    assert repr(value) in str(error.value)
    assert "Did you mean" not in str(error.value)
    assert "Allowed: 'mlp', 'cnn'." in str(error.value)


@pytest.mark.parametrize("value", [3, np.int64(3), torch.tensor(3)])
def test_positive_int_accepts_python_numpy_and_torch_integers(value: object) -> None:
    result = positive_int("workers", value)
    assert result == 3
    assert type(result) is int


def test_positive_int_lower_bound_is_inclusive() -> None:
    assert positive_int("slack", 0, at_least=0) == 0
    with pytest.raises(ArgumentError, match=r"slack=-1 is not allowed: .* at least 0\."):
        positive_int("slack", -1, at_least=0)


BOOLS: list[Any] = [True, np.True_, torch.tensor(True)]


@pytest.mark.parametrize("value", [0, -2, 1.0, 2.5, "3", None, math.nan, [3], torch.tensor([1, 2]), *BOOLS])
def test_positive_int_rejects_invalid_values(value: object) -> None:
    with pytest.raises(ArgumentError, match=r"workers=.* at least 1"):
        positive_int("workers", value)


@pytest.mark.parametrize("value", [1, 1.0, np.float32(1), torch.tensor(1.0)])
def test_number_accepts_python_numpy_and_torch_numbers(value: object) -> None:
    result = number("lr", value, 0, 1)
    assert result == 1.0
    assert type(result) is float


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf, "0.5", b"1", None, [0.5], 1j, 10**400, *BOOLS])
def test_number_rejects_invalid_values(value: object) -> None:
    with pytest.raises(ArgumentError, match=r"lr=.*finite number"):
        number("lr", value)


def test_number_supports_open_and_closed_bounds() -> None:
    assert number("skew", 0, 0, 1) == 0
    for value, low_is_open, high_is_open in ((0, True, False), (1, False, True), (2, False, False)):
        with pytest.raises(ArgumentError):
            number("skew", value, 0, 1, open_low=low_is_open, open_high=high_is_open)
    with pytest.raises(ArgumentError, match=r"a finite number, above 0 and at most 1\.$"):
        number("skew", -1, 0, 1, open_low=True)
    with pytest.raises(ArgumentError, match=r"a finite number, below 1\.$"):
        number("skew", 1, high=1, open_high=True)
    with pytest.raises(ArgumentError, match=r"must be a finite number\.$"):
        number("lr", math.inf)


def test_errors_subclass_the_matching_builtin_exceptions() -> None:
    assert issubclass(ArgumentError, ValueError)
    assert issubclass(DataError, RuntimeError)


def test_check_type_reports_the_type_and_the_fix() -> None:
    check_type("trace", True, bool, "True or False")
    with pytest.raises(ArgumentError, match=r"trace=1 has type int\. Pass True or False\.$"):
        check_type("trace", 1, bool, "True or False")
    with pytest.raises(ArgumentError, match="class, not an instance"):
        check_type("trace", bool, bool, "True or False")
