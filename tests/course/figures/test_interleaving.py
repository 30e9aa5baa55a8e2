"""Tests that ``interleaving.js`` matches threads on the virtual clock and the simulation behind the exercises."""

import json
import random
from functools import partial
from itertools import pairwise

import node
import pytest

import minilayup as lu
from minilayup.course.figures.interleaving import ETA, START, WRITES, interleave

pytestmark = pytest.mark.node
ORDERS = ["AB" * 9, "ABBBBBBAABAAAAAABB", *("".join(random.Random(k).sample("AB" * 9, 18)) for k in range(20))]
MODES = dict(zip(("add", "store"), WRITES))


def execute(write):
    """Return the operations of every order in `ORDERS`, as the figure executes them."""
    run = f"order => interleavingModule.execute(interleavingModule.schedule(order, '{write}'), '{write}')"
    return node.node("interleaving", f"{json.dumps(ORDERS)}.map({run})")


def run_on_virtual_clock(order, write):
    """Run two threads that execute their operations at the times given by ``order``, and return the final weight."""
    clock = lu.VirtualClock()
    w = START

    def worker(name):
        nonlocal w
        times = [0] + [1 + slot for slot, thread in enumerate(order) if thread == name]
        delays = iter(after - before for before, after in pairwise(times))
        for _ in range(3):
            clock.sleep(next(delays))
            copy = w
            clock.sleep(next(delays) + next(delays))
            w = (w if write == "add" else copy) - ETA * copy

    clock.run([lu.Program(k, partial(worker, name), index=k) for k, name in enumerate("AB")])
    return w


@pytest.mark.parametrize("write", MODES)
def test_figure_matches_virtual_clock_and_exercises(write):
    for order, operations in zip(ORDERS, execute(write), strict=True):
        steps = interleave(order, MODES[write])
        assert operations[-1]["w"] == run_on_virtual_clock(order, write)
        for operation, step in zip(operations, steps, strict=True):
            assert (operation["kind"], operation["w"]) == (step.kind, step.w)
            if step.kind == "write":
                assert operation["staleness"] == step.staleness
                assert operation["isLost"] == (step.update not in steps[-1].kept)


def test_lock_makes_every_order_sequential():
    for operations in execute("locked"):
        assert operations[-1]["w"] == START * (1 - ETA) ** 6
        assert not any(operation["staleness"] or operation["isLost"] for operation in operations)


def test_answer_is_that_no_update_is_lost():
    assert node.node("interleaving", "figure.bet.outcome()") == 0


@pytest.mark.parametrize(
    "write, keys, order",
    [
        ("add", ["a", "B", "b", "Backspace", "x"], "AB"),
        ("add", ["a"] * 10 + ["b"], "A" * 9 + "B"),
        ("store", ["a", "Delete", "b"], "B"),
        ("locked", list("abaab"), "AAAB"),
    ],
)
def test_keys_build_a_valid_order(write, keys, order):
    press = "(settings, key) => ({...settings, ...figure.key(figure.start(settings), key).settings})"
    assert node.node("interleaving", f"{keys}.reduce({press}, {{write: '{write}', order: 'custom'}}).moves") == order


def test_button_starts_a_custom_order_only_after_the_prediction():
    model = 'figure.start({write: "add", order: "alternating"})'
    tap = f'told => figure.touch({model}, {{on: "B", phase: "tap"}}, {{told}})'
    assert node.node("interleaving", f"[false, true].map({tap})") == [
        None,
        {"settings": {"order": "custom", "moves": "B"}},
    ]


def test_state_line_holds_a_custom_order():
    lines = [f"Interleaving write=add order=custom{moves}" for moves in ("", " moves=ABBA", f" moves={'AB' * 9}")]
    invalid = [f"Interleaving moves={moves}" for moves in ("ABC", "B" + "A" * 10, "B" * 10)]
    reopen = """line => {
      try { return livingModule.line(figure, livingModule.read(figure, line).settings, null); } catch { return null; }
    }"""
    assert node.node("interleaving", f"{lines + invalid}.map({reopen})") == [*lines, None, None, None]
