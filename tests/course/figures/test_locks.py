"""The figure of lesson 12 draws what the library does, and its locks are those that the methods keep."""

from __future__ import annotations

from itertools import product

import node
import pytest

import minilayup as lu
from minilayup.course.figures import Locks
from minilayup.course.figures.schedules import METHODS, schedule

NAMES = ("forward", "update", "backward", "transport")
needs_node = pytest.mark.skipif(not node.found(), reason="there is no Node.js. On Debian: apt install nodejs")
SHOWN = Locks().data["schedules"]


@pytest.mark.parametrize("name", METHODS)
def test_the_schedules_are_those_of_the_virtual_clock(name):
    assert SHOWN[name] == schedule(lu.tasks.fashion_mnist("cnn"), name)


def kept(cells):
    """Which of the first three locks a schedule keeps, whatever the method says of itself."""
    begins = {tuple(cell[:3]): cell[4] for cell in cells}
    ends = {tuple(cell[:3]): cell[5] for cell in cells}
    learnt = [(block, batch) for block, kind, batch in begins if kind == "b"]
    done = {batch: max(ends[block, "b", batch] for block, other in learnt if other == batch) for _, batch in learnt}
    return {
        "forward": all(done[batch - 1] <= begins[0, "f", batch] for batch in done if batch),
        "update": all(ends[3, "f", batch] <= begins[block, "b", batch] for block, batch in learnt),
        "backward": all(
            ends[block + 1, "b", batch] <= begins[block, "b", batch] for block, batch in learnt if block < 3
        ),
    }


@needs_node
def test_each_method_keeps_the_locks_that_are_closed_and_breaks_the_others():
    positions = [dict(zip(NAMES, states)) for states in product(("closed", "open"), repeat=4)]
    found = node.node("locks", f"{positions}.map(locksModule.remains)")
    methods = [(one["method"], position) for one, position in zip(found, positions) if "method" in one]
    assert {name for name, _ in methods} == {"sync_pipeline", "pipedream", "fa", "dfa", "cdni", "bll"}
    assert all(one.get("none", "").endswith(".") for one in found if "method" not in one)
    for name, position in methods:
        expected = {lock: position[lock] == "closed" for lock in NAMES[:3]}
        if name == "cdni":  # no rule: it teaches its predictors meanwhile
            expected["forward"] = True
        assert kept(SHOWN[name]) == expected, name


@needs_node
def test_four_cores_with_backpropagation_are_as_fast_as_one():
    assert node.node("locks", "figure.bet.outcome(figure.bet.at, data)") == 1
