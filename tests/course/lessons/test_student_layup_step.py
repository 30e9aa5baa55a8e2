"""Tests that the check of exercise 09.5 accepts different correct styles and survives a blocked step."""

import threading
from collections import defaultdict

import pytest
import torch
import torch.nn.functional as F

from minilayup import course
from minilayup.course.lessons import student_layup_step
from tests.course.lessons.lesson_09 import average, layup_step, sgd

pytestmark = pytest.mark.usefixtures("no_leaked_threads")


def grade(answer):
    return course.open("09").grade("09.5", answer)


def copy_midpoint(own, other):
    midpoint = (own + other) / 2
    own.copy_(midpoint)
    other.data.copy_(midpoint)


def rebind_data(own, other):
    own.data, other.data = (own.data + other.data) / 2, (own.data + other.data) / 2


def zero_gradient(parameter, lr):
    parameter.add_(parameter.grad, alpha=-lr)
    parameter.grad.zero_()


def per_module_with_temporary_hooks(i, replicas, lr):
    """Treat each module as one layer, register the hooks for a single step, and clear the gradients before it."""

    def step(x, y, peer):
        def on_gradient(name, module):
            if all(parameter.grad is not None for parameter in module.parameters()):
                for kind, parameter in module.named_parameters():
                    parameter.data -= lr * parameter.grad
                    if peer is not None:
                        average(parameter, replicas[peer].get_parameter(f"{name}.{kind}"))

        model = replicas[i]
        model.zero_grad()
        handles = [
            parameter.register_post_accumulate_grad_hook(lambda _, name=name, module=module: on_gradient(name, module))
            for name, module in model.named_children()
            for parameter in module.parameters()
        ]
        F.cross_entropy(model(x), y).backward()
        for handle in handles:
            handle.remove()

    return step


@pytest.mark.sampled
@pytest.mark.parametrize(
    "answer",
    [
        layup_step(),
        layup_step(zero_gradient, copy_midpoint),
        layup_step(exchange=rebind_data),
        per_module_with_temporary_hooks,
    ],
)
def test_correct_styles_pass(answer):
    verdict = grade(answer)
    assert verdict.passed, str(verdict)


def test_check_preserves_rng_state():
    state = torch.get_rng_state()
    grade(layup_step())
    assert torch.equal(torch.get_rng_state(), state)


@pytest.mark.slow
@pytest.mark.parametrize("part", ["update", "exchange"])
def test_lock_inside_the_hook_is_reported(monkeypatch, part):
    monkeypatch.setattr(student_layup_step, "DEADLOCK_SECONDS", 2.0)
    lock = threading.Lock()

    def locked(*arguments):
        with lock:
            {"update": sgd, "exchange": average}[part](*arguments)

    verdict = grade(layup_step(**{part: locked}))
    assert "with lock:" in verdict.yours
    assert "no lock" in verdict.hint


@pytest.mark.slow
@pytest.mark.parametrize("find_key", [lambda own, other: other, lambda own, other: frozenset((own, other))])
def test_lock_of_the_peer_or_the_pair_is_reported(monkeypatch, find_key):
    monkeypatch.setattr(student_layup_step, "DEADLOCK_SECONDS", 2.0)
    locks = defaultdict(threading.Lock)

    def locked(own, other):
        with locks[find_key(own, other)]:
            average(own, other)

    assert "no lock" in grade(layup_step(exchange=locked)).hint


@pytest.mark.slow
def test_lock_around_the_step_is_reported_at_the_students_line(monkeypatch):
    monkeypatch.setattr(student_layup_step, "DEADLOCK_SECONDS", 2.0)
    lock = threading.Lock()

    def make_step(i, replicas, lr):
        inner = layup_step()(i, replicas, lr)

        def step(x, y, peer):
            with lock:
                inner(x, y, peer)

        return step

    verdict = grade(make_step)
    assert not verdict.passed
    assert "blocked" in verdict.yours
    assert "with lock:" in verdict.yours


@pytest.mark.slow
def test_step_that_waits_forever_is_ended(monkeypatch):
    monkeypatch.setattr(student_layup_step, "DEADLOCK_SECONDS", 2.0)

    def step(x, y, peer):
        threading.Event().wait()

    assert "of step: threading.Event().wait()" in grade(lambda i, replicas, lr: step).yours
