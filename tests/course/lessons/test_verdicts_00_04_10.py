"""Tests that the checks of lessons 00, 04 and 10 accept right answers, and that no verdict depends on the clock."""

import itertools
import random
import statistics
import sys
import time
from functools import partial
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch

import minilayup as lu
from minilayup import course
from minilayup.course.lessons import lesson_00, lesson_04
from tests.course.lessons.lesson_00 import settings, task
from tests.course.lessons.lesson_04 import descend
from tests.course.lessons.lesson_10 import buggy_timer


def grade(id, answer):
    return course.open(id[:2]).grade(id, answer)


def train(seed=0, slow=None):
    return lu.train(task, lu.Hogwild(3), slow=slow or {0: 4.0}, seed=seed, engine="virtual", **settings)


@pytest.fixture
def pause(monkeypatch):
    """Replace the pause between the two calls of exercise 00.2 with a mock."""
    sleep = mock.Mock()
    monkeypatch.setattr(time, "sleep", partial(_sleep_unless_in_check, time.sleep, sleep))
    return sleep


def _sleep_unless_in_check(sleep, replacement, seconds):
    (replacement if sys._getframe(1).f_globals is vars(lesson_00) else sleep)(seconds)


def train_and_time():
    start = time.perf_counter()
    result = train()
    assert result.samples / (time.perf_counter() - start) > 0
    return result


@pytest.mark.usefixtures("pause")
@pytest.mark.parametrize(
    "answer",
    [
        partial(train, slow={0: 4.0, 1: 1.0, 2: 1.0}),
        train_and_time,
        lambda: train(random.Random(1).randrange(1000)),
    ],
)
def test_reproducible_runs_pass(answer):
    verdict = grade("00.2", answer)
    assert verdict.passed, str(verdict)


@pytest.mark.usefixtures("pause")
@pytest.mark.parametrize(
    "seed",
    [
        "time.time_ns() % 1000",
        "time.time_ns() // 1000 % 1000",
        "time_ns() % 1000",
        "int(time.time())",
        "int(time.time() / 3600)",
    ],
)
def test_seed_from_the_clock_fails_even_if_the_clock_does_not_move(seed, monkeypatch):
    monkeypatch.setattr(time, "time_ns", lambda: 1_700_000_000_000_000_000)
    monkeypatch.setattr(time, "time", lambda: 1_700_000_000.0)
    clocks = dict(vars(time))
    names = {"train": train, "time": time, "time_ns": time.time_ns}

    assert "different weights" in grade("00.2", eval(f"lambda: train({seed})", names)).yours
    assert vars(time) == clocks
    assert names["time_ns"] is time.time_ns


@pytest.mark.usefixtures("pause")
def test_random_seed_fails_even_if_the_next_two_draws_are_equal():
    assert len({generator.randrange(2) for generator in [random.Random(0)] * 2}) == 1
    random.seed(0)
    state = random.getstate()
    assert "different weights" in grade("00.2", lambda: train(random.randrange(2))).yours
    assert random.getstate() == state


def test_seed_from_a_clock_that_cannot_be_replaced_fails(pause):
    def answer():
        return train(int(sum(call.args[0] for call in pause.call_args_list)))  # The seconds that have passed.

    assert "different weights" in grade("00.2", answer).yours


@pytest.mark.usefixtures("pause")
def test_stored_result_fails():
    result = train()
    assert "same object" in grade("00.2", lambda: result).yours


@pytest.mark.parametrize("workers", [3, 5, 6, 8])
def test_throughput_matches_the_virtual_clock(workers):
    def count_samples(slow):
        options = {"seconds": 120, "engine": lu.Virtual(jitter=0), "lr": 0.01, "progress": False}
        return lu.train(lu.tasks.quadratic(), lu.Hogwild(workers), slow=slow, **options).samples

    exercise = course.open("00").exercises["00.1"].with_numbers({"workers": workers})
    assert exercise.grade(round(100 * count_samples({0: 4}) / count_samples({}))).passed


@pytest.mark.parametrize("answer", [(17, 6), (20.0, 6.0), (18, 9.99), (17, 5.001)])
def test_clusters_just_inside_the_limits_pass(answer):
    assert grade("00.3", answer).passed


def test_accuracy_near_the_goal_shows_its_side(monkeypatch):
    monkeypatch.setattr(lesson_04, "scores", lambda *arguments: [0.6195, 0.65, 0.67])
    assert "61.95%, 65%, 67%" in grade("04.2", {"lr": 0.005, "batch_size": 32}).yours


def test_accuracy_equal_to_the_goal_passes_in_float32(monkeypatch):
    monkeypatch.setattr(lesson_04, "scores", lambda *arguments: [torch.tensor(0.65).item()] * 3)
    exercise = course.open("04").exercises["04.2"].with_numbers({"goal": 65})
    assert exercise.grade({"lr": 0.02, "batch_size": 32}).passed


def test_delayed_descent_passes_in_float32():
    def answer(gradient, theta, *rest):
        return descend(lambda weights: gradient(weights).astype(np.float32), theta.astype(np.float32), *rest)

    assert grade("04.3", answer).passed


def time_window(gpu, step, steps):
    gpu.synchronize()
    start = gpu.now()
    for _ in range(steps):
        step()
    gpu.synchronize()
    return gpu.now() - start


def median_without_warmup(gpu, step):
    return statistics.median(time_window(gpu, step, 20) / 20 for _ in range(5))


def difference_of_two_windows(gpu, step):
    step()
    return (time_window(gpu, step, 3) - time_window(gpu, step, 1)) / 2


def until_time_is_up(gpu, step):
    time_window(gpu, step, 1)
    start = gpu.now()
    steps = 0
    while gpu.now() - start < 100:
        step()
        steps += 1
    gpu.synchronize()
    return (gpu.now() - start) / steps


def within_a_time_budget(gpu, step):
    step()
    steps = int(2000 / time_window(gpu, step, 1))
    return time_window(gpu, step, steps) / steps


def as_a_tensor(gpu, step):
    return torch.tensor(buggy_timer()(gpu, step))


def with_float32_clock(gpu, step):
    return buggy_timer()(SimpleNamespace(now=lambda: torch.tensor(gpu.now()), synchronize=gpu.synchronize), step).item()


@pytest.mark.parametrize(
    "answer",
    [
        *(buggy_timer(warm=warm, steps=steps) for warm, steps in itertools.product((1, 3, 100), (7, 19, 20, 10_000))),
        median_without_warmup,
        difference_of_two_windows,
        until_time_is_up,
        within_a_time_budget,
        as_a_tensor,
        with_float32_clock,
        lambda gpu, step: round(buggy_timer()(gpu, step), 1),
    ],
)
def test_correct_timers_pass(answer):
    verdict = grade("10.2", answer)
    assert verdict.passed, str(verdict)


def test_exactly_the_batch_sizes_that_reach_the_target_pass():
    exercise = course.open("10").exercises["10.3"]
    passing = [answer for answer in itertools.product(range(1, 6), range(1, 700)) if exercise.grade(answer).passed]
    assert passing == [(2, size) for size in range(266, 341)]
    assert exercise.grade((2, 34 / 0.05 / 2)).passed
