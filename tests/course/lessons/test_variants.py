"""Tests that no variant of an exercise accepts the different answer of another variant."""

from itertools import permutations

import pytest

from minilayup import course, theory
from tests.course.lessons import test_parameters_00_to_06, test_parameters_07_to_99
from tests.course.lessons.test_parameters_07_to_99 import choices

# Any cheap method solves 09.2. Some variances of 13.1 are equal to three digits, so no tolerance separates them.
SOLVERS = test_parameters_00_to_06.SOLVERS | test_parameters_07_to_99.SOLVERS
SIMULATED = {"01.1", "02.1", "06.1"}
MARKS = {id: [pytest.mark.slow, pytest.mark.exhaustive] * (id in SIMULATED) for id in SOLVERS if id != "09.2"}


@pytest.mark.parametrize("id", [pytest.param(id, marks=marks) for id, marks in MARKS.items()])
def test_answer_of_another_variant_fails(id):
    exercise = course.open(id[:2]).exercises[id]
    variants = [(exercise.with_numbers(numbers), SOLVERS[id](**numbers)) for numbers in choices(id)]
    assert all(variant.grade(answer).passed for variant, answer in variants)
    for (variant, own), (_, other) in permutations(variants, 2):
        assert other == own or not variant.grade(other).passed, (variant.asks, other)


@pytest.mark.parametrize("numbers", choices("00.1"))
@pytest.mark.parametrize("error", [-1, 1])
@pytest.mark.parametrize("digits", [0, 3])
def test_throughput_of_one_worker_more_or_less_fails(numbers, error, digits):
    exercise = course.open("00").exercises["00.1"].with_numbers(numbers)
    _, share = theory.straggler_speed(numbers["workers"] + error, numbers["factor"])
    assert not exercise.grade(round(100 * share, digits)).passed


def test_solution_quotes_the_stability_limits_that_the_check_prints():
    for tau in (7, 8):
        assert f"{theory.delay_border(tau):.4f} at τ = {tau}" in course.open("04").solution("04.1")
