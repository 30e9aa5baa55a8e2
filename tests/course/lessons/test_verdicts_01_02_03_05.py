"""Tests that the checks of lessons 01, 02, 03 and 05 accept unusual right answers and reject families of wrong ones."""

from contextlib import ExitStack
from itertools import combinations, permutations

import pytest
import torch
import torch.nn.functional as F
from gradient_peak import gradient_memory

from minilayup import course, models, tasks
from minilayup.course.lessons.lesson_05 import Stack
from minilayup.course.lessons.ranks import run_ranks
from minilayup.experiments.flops import count_flops
from minilayup.experiments.footprint import live_activations
from tests.course.lessons import lesson_01, lesson_02, lesson_05
from tests.course.lessons.lessons import read_cells

pytestmark = pytest.mark.usefixtures("no_leaked_threads")


def grade(id, answer):
    return course.open(id[:2]).grade(id, answer)


def logs_the_loss(model, loss, batches, *settings):
    """Evaluate the loss a second time in each step."""
    lesson_01.short_sgd()(model, lambda *args: (loss(*args).item(), loss(*args))[1], batches, *settings)


def stacking_worker(dtype, meets_twice=True):
    """Return a worker that multiplies the stacked gradients by shares in ``dtype``, which must match the model's."""

    def worker(i, model, batches, board, meet, lr):
        for x, y in batches:
            board[i] = len(y), torch.autograd.grad(F.cross_entropy(model(x), y), list(model.parameters()))
            meet()
            sizes = torch.tensor([size for size, _ in board], dtype=dtype)
            for k, p in enumerate(model.parameters()):
                p.data -= lr * torch.tensordot(sizes / sizes.sum(), torch.stack([g[k] for _, g in board]), 1)
            if meets_twice:
                meet()

    return worker


def locking_worker(order):
    """Return an update function that acquires the locks in the order ``order(i, j)``."""

    def update(i, j, w, locks, compute):
        with ExitStack() as stack:
            for k in order(i, j):
                stack.enter_context(locks[k])
            w[i], w[j] = compute(w[i], w[j])

    return update


def releases_after_each_write(i, j, w, locks, compute):
    assert all(locks[k].acquire() for k in sorted((i, j)))
    for k, value in zip((i, j), compute(w[i], w[j])):
        w[k] = value
        locks[k].release()


def watches_the_gradients(model, lr, parts):
    """Register correct hooks, and others that only look at the gradients."""
    lesson_05.counting()(model, lr, parts)
    for p in model.parameters():
        p.register_hook(lambda gradient: None)


RIGHT = {
    "01.2 velocities in float32": lesson_01.short_sgd(dtype=torch.float32),
    "01.2 a second evaluation of the loss": logs_the_loss,
    "01.3 narrow and deep": (19, 256),
    "02.2 shares in float32": lesson_02.worker(lambda sizes: torch.tensor(sizes) / sum(sizes)),
    "02.2 a matrix product in float32": stacking_worker(torch.float32),
    "02.2 a matrix product in float64": stacking_worker(torch.float64),
    "03.2 descending order": locking_worker(lambda i, j: (max(i, j), min(i, j))),
    "03.2 each lock is released after its write": releases_after_each_write,
    "05.2 a product that is subtracted": lesson_05.counting(lambda p, lr, parts: p.sub_(lr * p.grad)),
    "05.2 a step in float64": lesson_05.counting(lambda p, lr, parts: p.copy_(p.double() - lr * p.grad.double())),
    "05.2 additional gradient hooks": watches_the_gradients,
}


@pytest.mark.parametrize("name", RIGHT)
def test_right_answer_passes(name):
    verdict = grade(name[:4], RIGHT[name])
    assert verdict.passed, str(verdict)


def test_final_weight_may_be_rounded():
    exercise = course.open("03").exercises["03.1"].with_numbers({"start": 0.1})
    assert exercise.grade({"a": 1, "b": 0, "c": 1, "d": 2, "e": 0.075}).passed


@pytest.mark.parametrize("width, size", [(100, 128), (80, 32), (3, 2)])
def test_memory_check_agrees_with_measurements(width, size):
    batch = torch.rand(size, 784), torch.randint(10, (size,))
    task = tasks.Task(lambda: models.mlp(width, 2), batch, batch, tasks.classification_loss)
    peak = live_activations(task, task.model(), batch).peak
    weights = sum(parameter.nbytes for parameter in task.model().parameters())

    exercise = course.open("01").exercises["01.1"].with_numbers({"width": width, "batch": size})
    assert [exercise.grade(factor * peak).passed for factor in (0.9899, 0.9901, 1.0099, 1.0101)] == [0, 1, 1, 0]
    assert "only the weights" in exercise.grade(weights).yours


@pytest.mark.parametrize("width", [1, 100, 250, 900])
def test_gradient_memory_check_agrees_with_measurements(width):
    peaks = {}
    for update in ("block", "layer"):
        model = Stack(width)
        peaks[update] = gradient_memory(model, model(torch.ones(8, 784)).sum(), update)
    assert course.open("05").exercises["05.1"].with_numbers({"width": width}).grade(peaks).passed


@pytest.mark.parametrize("width, hidden", [(256, 19), (7, 1), (33, 4)])
def test_design_check_agrees_with_measurements(width, hidden):
    batch = torch.rand(64, 784), torch.randint(10, (64,))
    task = tasks.Task(lambda: models.mlp(width, hidden), batch, batch, tasks.classification_loss)
    beta = count_flops(task, task.model(), batch).beta
    peak = live_activations(task, task.model(), batch).peak
    assert f"{beta:.3f} and {peak:,} bytes" in grade("01.3", (width, hidden)).yours


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_race_is_reported_in_the_precision_that_the_answer_assumes(dtype):
    assert grade("02.2", stacking_worker(dtype, meets_twice=False)).yours.endswith("differ from each other")


def test_exception_gets_no_advice_about_the_barrier():
    assert "barrier" not in grade("02.2", lesson_02.worker(torch.mean)).hint


@pytest.mark.parametrize("pair", list(combinations(range(4), 2)), ids=str)
def test_one_pair_in_argument_order_deadlocks(pair):
    verdict = grade("03.2", locking_worker(lambda i, j: (i, j) if {i, j} == set(pair) else sorted((i, j))))
    assert "deadlock" in verdict.yours


@pytest.mark.parametrize("pair", [(0, 2), (1, 3), (0, 3)], ids=str)
def test_cycle_of_three_locks_deadlocks(pair):
    verdict = grade("03.2", locking_worker(lambda i, j: sorted((i, j), reverse={i, j} == set(pair))))
    assert "deadlock" in verdict.yours


@pytest.mark.parametrize("pair", list(permutations(range(4), 2)), ids=str)
def test_one_pair_with_an_extra_lock_waits(pair):
    extra = min({0, 1, 2, 3} - set(pair))
    verdict = grade("03.2", locking_worker(lambda i, j: sorted([i, j, extra] if (i, j) == pair else [i, j])))
    assert "waits for the other" in verdict.yours


@pytest.mark.slow
def test_race_accepts_an_answer_that_manages_the_group_and_registers_hooks():
    answer = """
def answer_02_4(model, batches, lr):
    dist.init_process_group("gloo")
    for p in model.parameters():
        dist.broadcast(p.data, 0)
        p.register_post_accumulate_grad_hook(lambda p: dist.all_reduce(p.grad))
    for x, y in batches:
        model.zero_grad()
        F.cross_entropy(model(x), y).backward()
        for p in model.parameters():
            p.data -= lr * p.grad / 2
    dist.destroy_process_group()
"""
    cells, namespace = read_cells("02"), {"__name__": "__main__"}
    exec(f"{cells['setup']}\n{answer}\n{cells['race-02-4']}", namespace)
    _, scores = run_ranks(namespace["measure_yours"])
    assert scores[-1] > 0.7
