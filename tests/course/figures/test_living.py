"""Living figures tell the library's truth: their models run in Node.js beside the virtual clock."""

from __future__ import annotations

import re

import node
import pytest

import minilayup as lu
from minilayup._compat.figures import straggler_bench
from minilayup.course.figures import LIVING

pytestmark = pytest.mark.skipif(not node.found(), reason="there is no Node.js. On Debian: apt install nodejs")
MODULES = sorted(figure.module for figure in LIVING.values())


def virtual(method, seconds, **options):
    """What a method does on the virtual clock, without jitter: its events."""
    task = lu.tasks.fashion_mnist("mlp")
    run = lu.train(
        task, method, seconds=seconds, batch_size=4, engine=lu.Virtual(jitter=0), progress=False,
        evaluate_every=10**9, **options,
    )  # fmt: skip
    return run.trace.events()


# -- what holds for each ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("module", MODULES)
def test_a_state_line_brings_a_figure_back_and_others_are_refused(module):
    last = "Object.fromEntries(figure.controls.map(c => [c.name, c.options ? Object.keys(c.options).at(-1) : c.high]))"
    lines = node.node(module, f"[{last}, livingModule.read(figure, livingModule.line(figure, {last}, null)).settings]")
    assert lines[0] == lines[1]
    refused = "(line => { try { livingModule.read(figure, line); } catch (error) { return error.message; } })"
    for line in ("", "Other factor=1", "NAME what", "NAME nothing=1", "NAME CONTROL=wrong"):
        names = node.node(module, "[figure.name, figure.controls[0].name]")
        line = line.replace("NAME", names[0]).replace("CONTROL", names[1])
        assert node.node(module, f"{refused}({line!r}) ?? null"), f"{line} is taken"


@pytest.mark.parametrize("module", MODULES)
def test_steps_of_any_size_lead_to_the_same_place_and_the_picture_has_no_holes(module):
    run = """(steps => {
      const settings = {...livingModule.settingsOf(figure), ...figure.bet?.at}, model = figure.start(settings, data);
      const view = {settings, guess: figure.bet?.value ?? null, bet: null, told: false, outcome: null, data};
      for (const step of steps) figure.advance(model, step);
      return [figure.draw(model, view), figure.say(model, view)];
    })"""
    once, often = (node.node(module, f"{run}({steps})") for steps in ("[8]", "Array(64).fill(0.125)"))
    assert once == often
    assert not re.search("undefined|NaN|Infinity|null", once[0] + once[1])
    sizes = [float(size) for size in re.findall(r'font-size="([\d.]+)"', once[0])]
    assert sizes and min(sizes) >= 13


# -- what holds for one -----------------------------------------------------------------------------------------------


def spans(events, worker):
    """When a worker's batches begin and end."""
    begins = [event.start for event in events if event.worker == worker and event[2:4] == ("forward", 0)]
    ends = [event.end for event in events if event.worker == worker and event[2:4] == ("backward", 0)]
    return [[begin, end] for begin, end in zip(begins, ends) if end <= 36]


@pytest.mark.parametrize("slow", [1, 3, 4, 10])
def test_the_race_does_as_many_batches_as_the_virtual_clock(slow):
    run = f"(m => {{ figure.advance(m, 36); return m.teams.map(team => team.spans); }})(figure.start({{slow: {slow}}}))"
    for team, method in zip(node.node("race", run), (lu.SyncSGD(4), lu.Hogwild(4))):
        events = virtual(method, 36, slow={0: float(slow)})
        assert team == [spans(events, worker) for worker in range(4)]


@pytest.mark.parametrize("workers, factor", [(2, 1), (5, 2), (8, 6)])
def test_the_lanes_are_those_of_the_virtual_clock(workers, factor):
    settings = f"{{workers: {workers}, factor: {factor}, jitter: 0, stumble: 0}}"
    lanes, waits = node.node(
        "lanes", f"(m => [m.spans, lanesModule.waiting(m)])(figure.advance(figure.start({settings}), 36))"
    )
    events = virtual(lu.SyncSGD(workers), 36, slow={0: float(factor)})
    assert lanes == [spans(events, worker) for worker in range(workers)]
    busy = sum(end - begin for lane in lanes for begin, end in lane)
    assert waits == pytest.approx(1 - busy / (36 * workers))


def test_uneven_workers_wait_as_long_as_those_of_the_virtual_clock():
    """Both draw at random, each from a source of its own: the means of long runs are compared."""
    settings = "{workers: 8, factor: 1, jitter: 0.3, stumble: 0}"
    short, long = (
        node.node("lanes", f"lanesModule.waiting(figure.advance(figure.start({settings}), {s}))") for s in (36, 36e3)
    )
    work = straggler_bench.schedule(8, 1, 0.3, seconds=36e3)
    busy = sum(end - begin for lane in work for begin, end in lane)
    assert long == pytest.approx(1 - busy / (8 * work[0][-1][1]), abs=0.01)
    assert short == pytest.approx(long, abs=0.01), "the run that the reader sees is a usual one"
