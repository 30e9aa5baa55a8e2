"""Tests that the schedules in ``locks.js`` match the library and obey the selected locks."""

from dataclasses import replace
from itertools import pairwise, product

import node
import pytest
import torch
from schedules import METHODS, MICRO_BATCHES, schedule

import minilayup as lu
from minilayup.course.figures import Locks

LOCKS = ("forward", "update", "backward", "transport")  # The control "forward" is the pipeline flush.
SCHEDULES = Locks().data["schedules"]


@pytest.fixture(scope="module")
def task():
    """Return the lesson's task with one test sample, since evaluation does not affect the schedule."""
    cnn = lu.tasks.fashion_mnist("cnn")
    return replace(cnn, test=cnn.test.batch(torch.arange(1)))


@pytest.mark.parametrize(
    "name", [name if name == "fa" else pytest.param(name, marks=pytest.mark.slow) for name in METHODS]
)
def test_stored_schedule_matches_virtual_clock(task, name):
    assert SCHEDULES[name] == schedule(task, name)


def detect_locks(cells):
    """Determine from a schedule's times whether it has a pipeline flush, an update lock and a backward lock."""
    starts = {(block, kind, batch): start for block, kind, batch, _, start, _ in cells}
    ends = {(block, kind, batch): end for block, kind, batch, _, _, end in cells}
    backward_passes = [(block, batch) for block, kind, batch in starts if kind == "b"]
    done = {
        batch: max(ends[block, "b", batch] for block, other in backward_passes if other == batch)
        for _, batch in backward_passes
    }
    return {
        "forward": all(done[batch - 1] <= starts[0, "f", batch] for batch in done if batch),
        "update": all(ends[3, "f", batch] <= starts[block, "b", batch] for block, batch in backward_passes),
        "backward": all(
            ends[block + 1, "b", batch] <= starts[block, "b", batch] for block, batch in backward_passes if block < 3
        ),
    }


@pytest.mark.node
def test_each_method_obeys_exactly_the_closed_locks():
    positions = [dict(zip(LOCKS, states)) for states in product(("closed", "open"), repeat=4)]
    results = node.node("locks", f"{positions}.map(locksModule.remains)")
    methods = [(result["method"], position) for result, position in zip(results, positions) if "method" in result]
    assert {name for name, _ in methods} == {"sync_pipeline", "pipedream", "fa", "dfa", "cdni", "bll"}
    assert all(result.get("none", "").endswith(".") for result in results if "method" not in result)
    for name, position in methods:
        expected = {lock: position[lock] == "closed" for lock in LOCKS[:3]}
        if name == "cdni":  # The next batch waits while the gradient predictors train, although no lock requires it.
            expected["forward"] = True
        assert detect_locks(SCHEDULES[name]) == expected, name


@pytest.mark.sampled
@pytest.mark.node
@pytest.mark.parametrize("narrow", ["true", "false"])
def test_batches_with_two_digits_are_numbered(narrow):
    settings = "{...livingModule.openingOf(figure), forward: 'open'}"
    view = f"{{settings: {settings}, data, told: true, narrow: {narrow}}}"
    assert ">12</text>" in node.node("locks", f"figure.draw({{...figure.start({settings}, data), time: 9}}, {view})")


@pytest.mark.node
def test_backpropagation_on_four_cores_has_no_speedup():
    assert node.node("locks", "figure.bet.outcome(figure.bet.at, data)") == 1


@pytest.mark.parametrize("name", ["sync_pipeline", "in_parts", "zero_bubble", "pipedream", "fa", "dfa", "cdni", "bll"])
def test_every_method_is_forward_locked(name):
    """Check that a stage starts its k-th forward pass only after the previous stage has finished its own."""
    spans = [[cell[4:] for cell in SCHEDULES[name] if cell[:2] == [stage, "f"]] for stage in range(4)]
    for earlier, later in pairwise(spans):
        assert later
        assert all(end <= start for (_, end), (start, _) in zip(earlier, later))


def test_micro_batched_schedule_matches_bubble_formula():
    first_batch = [cell[4:] for cell in SCHEDULES["in_parts"] if cell[2] == 0]
    assert len(first_batch) == 2 * 4 * MICRO_BATCHES
    busy = sum(end - start for start, end in first_batch) / 4
    duration = max(end for _, end in first_batch)
    assert 1 - busy / duration == pytest.approx(3 / (MICRO_BATCHES + 3), abs=0.005)


@pytest.mark.node
def test_micro_batched_pipeline_keeps_up_with_local_learning():
    counts = node.node("locks", "['in_parts', 'bll'].map(m => locksModule.done(locksModule.scheduleOf(data, m), 9))")
    assert abs(counts[0] - counts[1]) <= 1

    measured = Locks().data["measured"]
    assert measured["in_parts"]["seconds"] == pytest.approx(measured["bll"]["seconds"], rel=0.05)
    assert measured["in_parts"]["MB"] < measured["greedy"]["MB"] < measured["bll"]["MB"]
