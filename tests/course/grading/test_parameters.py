"""Tests for reading and deriving exercise parameters."""

import re

import pytest

from minilayup import ArgumentError
from minilayup.course.grading.parameters import (
    derive_parameters,
    find_parameterized_exercises,
    read_parameters,
)

KEY = "a secret of 2026"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('{"04.1": {"curvatur": 2}}', "Did you mean 'curvature'"),
        ('{"4.1": {"lr": 0.04}}', "Did you mean '04.1'"),
        ('{"04.1": {"lr": 0,04}}', "line 1, column"),
        ('{"04.1": {"lr": "0.04"}}', "finite number"),
        ('{"04.1": {"lr": 0}}', "above 0"),
        ('{"00.1": {"workers": 2.5}}', "must be an integer"),
        ('{"01.1": {"width": 12.5}}', "must be an integer"),
        ('{"04.2": {"goal": 150}}', "at most 100"),
        ('{"04.1": 0.04}', "does not map exercise IDs"),
        ("", "not valid JSON"),
    ],
)
def test_invalid_parameter_file_is_rejected(tmp_path, text, message):
    (tmp_path / "numbers.json").write_text(text, encoding="utf-8")
    with pytest.raises(ArgumentError, match=re.escape(message)):
        read_parameters(tmp_path / "numbers.json")


def test_integer_parameter_may_be_written_with_a_decimal_point(tmp_path):
    (tmp_path / "numbers.json").write_text('{"00.1": {"workers": 6.0, "factor": 2.5}}', encoding="utf-8")
    assert repr(read_parameters(tmp_path / "numbers.json")) == "{'00.1': {'workers': 6, 'factor': 2.5}}"


def test_derived_parameters_depend_on_student_and_key():
    assert derive_parameters(KEY, "0042", "04") == derive_parameters(KEY, "0042", "04")
    assert derive_parameters(KEY, "Mu\u0308ller", "04") == derive_parameters(KEY, "M\u00fcller", "04")
    parameters = find_parameterized_exercises()["04.1"].asked
    variants = [derive_parameters(KEY, str(student), "04")["04.1"] for student in range(200)]
    for name, parameter in parameters.items():
        assert {values[name] for values in variants} == {parameter.own, *parameter.others}
    assert variants != [derive_parameters("another key", str(student), "04")["04.1"] for student in range(200)]
