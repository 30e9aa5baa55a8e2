"""Exercises teach the calls of the core."""

import re
from functools import partial

import pytest
import torch

from minilayup import core, course
from tests.course.lessons.lessons import exercise_text, read_cells

pytestmark = pytest.mark.usefixtures("no_leaked_threads")


def run_answer(id, code):
    namespace = {}
    exec(code, namespace)
    return namespace[f"answer_{id.replace('.', '_')}"]


@pytest.mark.parametrize("id", ["06.3", "07.4", "09.4"])
def test_exercise_teaches_only_calls_of_the_core(id):
    stub = read_cells(id[:2])[f"stub-{id.replace('.', '-')}"]
    text = "\n".join([exercise_text(id), stub, course.open(id[:2]).solution(id)])
    assert set(re.findall(r"\brun\.(\w+)", text)) <= set(dir(core.Run))
    assert ".clock." not in text


def start_pd_asgd(answer, run):
    forward, backward = answer(run)
    return [forward, backward, backward]


def start_layup(answer, run):
    replicas = [run.replica(i) for i in range(run.workers)]
    return [partial(answer, run, i, replicas) for i in range(run.workers)]


@pytest.mark.parametrize(("id", "start", "workers"), [("07.4", start_pd_asgd, 1), ("09.4", start_layup, 4)])
def test_solution_trains_on_the_core(id, start, workers):
    method = partial(start, run_answer(id, course.open(id[:2]).solution(id)))
    task = course.small_task()
    torch.manual_seed(0)
    model, batch = task.model(), task.train.batch(torch.arange(64))
    trained = core.train(model, task.loss, [batch] * 40, method, workers=workers, lr=0.02)
    assert task.loss(trained, batch) < task.loss(model, batch)
