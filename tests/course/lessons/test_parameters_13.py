"""Tests of lesson 13's exercises: the variants of 13.1, and different styles of answer to 13.2."""

import math
from functools import partial
from itertools import product

import pytest
import torch

from minilayup import course, theory
from minilayup.course.lessons import lesson_13
from tests.course.lessons.lesson_13 import power_iteration
from tests.course.lessons.lessons import exercise_text, read_cells

EXERCISES = course.open("13").exercises
ASKED = EXERCISES["13.1"].asked
VARIANTS = [dict(zip(ASKED, values)) for values in product(*((asked.own, *asked.others) for asked in ASKED.values()))]
each_variant = pytest.mark.parametrize("numbers", VARIANTS, ids=str)


def variance(workers, curvature, lr, noise=3.0):
    return theory.delayed_variance(lr, curvature, noise, workers - 1)


@each_variant
def test_text_states_overridden_parameters(numbers):
    text = EXERCISES["13.1"].with_numbers(numbers).told(exercise_text("13.1"))
    for name, asked in ASKED.items():
        assert text.count(asked.told.format(numbers[name])) == 1


@each_variant
def test_answer_follows_parameters(numbers):
    variant = EXERCISES["13.1"].with_numbers(numbers)
    assert variant.grade(float(f"{variance(**numbers):.3g}")).passed
    assert variant.grade(variance(**VARIANTS[0])).passed == (numbers == VARIANTS[0])


@each_variant
def test_hints_follow_parameters(numbers):
    workers, curvature, lr = numbers.values()
    correct = variance(**numbers)
    mistakes = [
        (lr * 9 / (2 * curvature), "correlated"),
        (lr * 9 / (2 * curvature) * (1 + (workers - 1) * (lr * curvature) ** 2), "correlated"),
        (variance(1, curvature, lr), "correlated"),
        (variance(workers + 1, curvature, lr), "other workers"),
        (variance(**numbers, noise=12), "mini-batch"),
        (variance(**numbers, noise=12 / 16), "square root"),
        (variance(workers, 1, lr), "times the curvature"),
        (math.sqrt(correct), "its square"),
        (curvature * correct / 2, "mean loss"),
    ]
    for answer, phrase in mistakes:
        verdict = EXERCISES["13.1"].with_numbers(numbers).grade(answer)
        assert not verdict.passed
        assert phrase in verdict.hint


def test_unstable_parameters_expect_infinity():
    variant = EXERCISES["13.1"].with_numbers({"lr": 0.5})
    assert variant.grade(math.inf).passed
    assert not variant.grade(1e9).passed


def test_notebook_does_not_contain_the_variance():
    assert not any(f"{variance(**VARIANTS[0]):.3g}" in text for text in read_cells("13").values())


def with_backward(loss, parameters, lr, tau):
    grads = torch.autograd.grad(loss, parameters, create_graph=True)
    vector = torch.ones(sum(parameter.numel() for parameter in parameters))
    for _ in range(30):
        for parameter in parameters:
            parameter.grad = None
        (torch.cat([grad.reshape(-1) for grad in grads]) @ vector).backward(retain_graph=True)
        stretched = torch.cat([parameter.grad.reshape(-1) for parameter in parameters])
        eigenvalue = stretched @ vector
        vector = stretched / stretched.norm()
    return abs(eigenvalue.numpy()) * lr * tau


@pytest.mark.parametrize("answer", [power_iteration, partial(power_iteration, iterations=15), with_backward])
def test_power_iteration_passes_in_any_style_and_keeps_the_random_state(answer):
    state = torch.get_rng_state()
    with torch.no_grad():
        verdict = EXERCISES["13.2"].grade(answer)
    assert verdict.passed, str(verdict)
    assert torch.equal(torch.get_rng_state(), state)


def test_power_iteration_converges_quickly_on_every_problem():
    for problem in lesson_13._create_problems():
        hessian, _ = lesson_13._compute_hessian(problem)
        *_, second, first = torch.linalg.eigvalsh(hessian).abs().sort().values
        assert second / first < 0.61


def test_autograd_error_shows_the_students_line():
    verdict = EXERCISES["13.2"].grade(partial(power_iteration, retain=False))
    assert "product = torch.autograd.grad(" in verdict.hint
