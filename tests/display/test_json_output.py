"""Conversion of results to strict, compact JSON."""

import math

from minilayup.display.json_output import format_json, replace_non_finite, round_floats


def test_non_finite_numbers_become_none() -> None:
    data = {"a": math.nan, "b": [1.5, math.inf, (-math.inf, "NaN")], "c": {1: True}}
    assert replace_non_finite(data) == {"a": None, "b": [1.5, None, [None, "NaN"]], "c": {1: True}}


def test_floats_are_rounded_and_integers_are_kept() -> None:
    assert round_floats({"a": [0.123456, 123456]}) == {"a": [0.1235, 123456]}


def test_flat_lists_stay_on_one_line() -> None:
    assert format_json({"a": [1, 2]}) == '{\n "a": [1, 2]\n}\n'
