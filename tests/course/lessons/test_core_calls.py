"""Exercises teach the calls of the core, and still accept the calls that earlier handouts taught."""

import json
import re
from functools import partial

import pytest
import torch

from minilayup import core, course
from minilayup.course.grading.editions import RELEASED_CELLS
from tests.course.lessons.lessons import exercise_text, read_cells

pytestmark = pytest.mark.usefixtures("no_leaked_threads")


# The reference solutions of releases up to 0.9.1.
def connect(site):
    ready = site.clock.queue(producers=site.forward)
    homes = [site.clock.queue() for _ in range(site.forward)]
    for home in homes:
        for _ in range(site.each):
            home.put(site.view())

    def forward(home):
        for batch in site.batches():
            view = home.get()
            ready.put((home, view, view.forward(batch)))
        ready.close()

    def backward():
        for home, view, loss in ready:
            view.backward(loss)
            home.put(view)

    return [partial(forward, home) for home in homes] + [backward] * site.backward


def two_queues(run):
    weights, free, ready = run.replica(), run.clock.queue(), run.clock.queue()
    for _ in range(4):
        free.put(run.view(weights, run.write))

    def forward():
        for batch in run.batches(0):
            view = free.get()
            loss = view.forward(batch)
            ready.put((view, loss))
        ready.close()

    def backward():
        for view, loss in ready:
            view.backward(loss)
            free.put(view)

    return forward, backward


def my_layup(run, i, replicas):
    others = [j for j in range(len(replicas)) if j != i]
    peer = None

    def on_layer(view, layer, grads):
        run.write(view, layer, grads)
        run.put(i, peer, layer)

    view = run.view(replicas[i], on_layer)
    for batch in run.batches(i):
        peer = run.random(i).choice(others)
        loss = view.forward(batch)
        view.backward(loss)


EARLIER_SOLUTIONS = {"06.3": connect, "07.4": two_queues, "09.4": my_layup}


def run_answer(id, code):
    namespace = {}
    exec(code, namespace)
    return namespace[f"answer_{id.replace('.', '_')}"]


@pytest.mark.slow
@pytest.mark.parametrize("id", EARLIER_SOLUTIONS)
def test_earlier_solution_passes(id):
    verdict = course.open(id[:2]).grade(id, EARLIER_SOLUTIONS[id])
    assert verdict.passed, str(verdict)


@pytest.mark.parametrize("id", EARLIER_SOLUTIONS)
def test_earlier_stubs_count_as_not_tried(id):
    handouts = [json.loads(file.read_text("utf-8"))[id[:2]] for file in RELEASED_CELLS]
    cell = f"stub-{id.replace('.', '-')}"
    programs = {f"{handout['setup']}\n{handout[cell]}" for handout in handouts if cell in handout}
    assert programs
    for program in programs:
        assert not course.open(id[:2]).grade(id, run_answer(id, program)).tried


@pytest.mark.parametrize("id", EARLIER_SOLUTIONS)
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
