"""Tests that the checks of lessons 06, 08 and 09 accept right answers in every variant, and print no false limit."""

import math
import random
import re
from itertools import combinations, product
from statistics import median, pstdev

import networkx as nx
import numpy as np
import pytest
import torch

import minilayup as lu
from minilayup.course.figures.gossip_steps import exchanges_to_agree
from tests.course.lessons.lesson_06 import buggy_threads, predicted
from tests.course.lessons.lesson_08 import add_reply, midpoint, replies_with_difference
from tests.course.lessons.lessons import read_cells
from tests.course.lessons.test_parameters_07_to_99 import SOLVERS, choices, exercise, shares

pytestmark = pytest.mark.usefixtures("no_leaked_threads")


def passes(id, numbers, answer):
    return exercise(id).with_numbers(numbers).grade(answer).passed


@pytest.mark.parametrize("backward_ms, slack", list(product((20, 24, 28, 36), (2, 3, 4, 6))))
def test_layout_prediction_tells_one_batch_more_or_less(backward_ms, slack):
    numbers = {"backward_ms": backward_ms, "slack": slack}
    rate, views = round(3000 / backward_ms), 5 + slack
    assert passes("06.1", numbers, predicted(rate, views, 5 * views))
    for wrong in (views - 1, views + 1):
        assert not passes("06.1", numbers, predicted(rate, wrong, 5 * views))
        assert not passes("06.1", numbers, predicted(rate, views, 5 * wrong))


def fill_pools_on_demand(site):
    ready = site.queue(producers=site.forward)

    def forward():
        pool = site.queue()
        for count, batch in enumerate(site.batches()):
            view = site.view() if count < site.each else pool.get()
            ready.put((pool, view, view.forward(batch)))
        ready.close()

    def backward():
        for pool, view, loss in ready:
            view.backward(loss)
            pool.put(view)

    return [forward] * site.forward + [backward] * site.backward


@pytest.mark.parametrize("answer", [buggy_threads(), fill_pools_on_demand])
def test_view_pools_pass(answer):
    assert passes("06.3", {}, answer)


@pytest.mark.parametrize("numbers", choices("08.1"))
def test_consensus_value_may_be_rounded_to_one_decimal(numbers):
    correct = SOLVERS["08.1"](**numbers)
    for answer in (round(correct, 1), np.float32(round(correct, 1)), round(correct, 2)):
        assert passes("08.1", numbers, answer)
    for answer in (round(correct, 1) - 0.1, round(correct, 1) + 0.1, round(sum(numbers.values()) / 3, 1)):
        assert not passes("08.1", numbers, answer)


def reply_with_sent_value(x, y, size_x, size_y):
    new_y = midpoint(x, y, size_x, size_y)
    return new_y, {"midpoint": new_y, "sent": x}


def move_part_of_the_way(x, y, size_x, size_y):
    flow = 0.25 * min(size_x, size_y) * (x - y)
    return y + flow / size_y, -flow / size_x


def compute_in_float32(x, y, size_x, size_y):
    return replies_with_difference(torch.tensor(x), torch.tensor(y), size_x, size_y)


@pytest.mark.parametrize(
    "answer",
    [
        (replies_with_difference, add_reply),
        (reply_with_sent_value, lambda x, reply: reply["midpoint"] + x - reply["sent"]),
        (move_part_of_the_way, add_reply),
        (compute_in_float32, add_reply),
    ],
)
def test_weighted_exchanges_pass(answer):
    verdict = exercise("08.2").grade(answer)
    assert verdict.passed, str(verdict)
    assert verdict.yours.endswith("0.601")  # (600 · 0.9 + 200 · 0.1 − 130 · 0.6 + 70 · 1.7) / 1000.


def count_exchanges(graph, seed):
    """Return the pairwise averages per worker that reduce the consensus error of random values to 1%."""
    rng = random.Random(seed)
    values = np.array([rng.gauss(0, 1) for _ in graph])
    goal, count = 0.01 * pstdev(values), 0
    while values.std() > goal:
        i = rng.randrange(len(graph))
        j = rng.choice(list(graph[i]))
        values[i] = values[j] = (values[i] + values[j]) / 2
        count += 1
    return count / len(graph)


@pytest.mark.parametrize("graph", [nx.cycle_graph(16), nx.circulant_graph(16, [1, 8]), nx.moebius_kantor_graph()])
def test_typical_run_takes_about_half_of_the_bound(graph):
    shares_of_bound = [count_exchanges(graph, seed) / exchanges_to_agree(graph, 16) for seed in range(15)]
    assert 0.3 < median(shares_of_bound) < 0.6
    assert max(shares_of_bound) < 1


def test_lesson_calls_the_bound_a_bound():
    cells = read_cells("08")
    for text in (cells["exercise-08-3"], cells["stub-08-3"], str(exercise("08.3").grade("ring"))):
        assert "bound" in text
        assert "needs" not in text


@pytest.mark.parametrize(
    "graph, edges", [(nx.cycle_graph(16), 2), (nx.circulant_graph(16, [1, 8]), 4), (nx.moebius_kantor_graph(), 6)]
)
def test_smallest_cuts_are_those_that_the_solution_states(graph, edges):
    halves = ({0, *others} for others in combinations(range(1, 16), 7))
    pairs = list(graph.edges)
    assert min(sum((i in half) != (j in half) for i, j in pairs) for half in halves) == edges


@pytest.mark.parametrize("numbers", choices("09.1"))
@pytest.mark.parametrize("shorten", [round, math.floor, lambda value: math.floor(value + 0.5), np.float32])
def test_shares_may_be_rounded(numbers, shorten):
    assert passes("09.1", numbers, {key: shorten(value) for key, value in shares(**numbers).items()})


@pytest.mark.slow
def test_traffic_just_above_the_limit_is_printed_above_it():
    verdict = exercise("09.2").with_numbers({"megabytes": 41}).grade((lu.LayUp(4, probability=0.3), 0.1))  # 41.4 MB.
    assert not verdict.passed
    assert float(re.search(r"([\d.]+) MB sent", verdict.yours)[1]) > 41


def draw_peer_per_layer(run, i, replicas):
    def on_layer(view, layer, grads):
        run.write(view, layer, grads)
        run.put(i, run.draw_peer(i, 1.0), layer)

    view = run.view(replicas[i], on_layer)
    for batch in run.batches(i):
        view.backward(view.forward(batch))


@pytest.mark.slow
def test_layup_may_draw_a_peer_for_each_layer():
    assert passes("09.4", {}, draw_peer_per_layer)
