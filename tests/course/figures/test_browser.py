"""Tests of the browser figures' models in Node.js: their common interface, and agreement with the virtual clock."""

from __future__ import annotations

import re
from xml.etree import ElementTree

import node
import pytest

import minilayup as lu
from minilayup._compat.figures import straggler_bench
from minilayup.course.figures import LIVING

pytestmark = pytest.mark.skipif(not node.found(), reason="Node.js is not installed. On Debian: apt install nodejs")
MODULES = sorted(figure.module for figure in LIVING.values())


def trace_virtual_run(method, seconds, **options):
    """Train on the virtual clock without jitter and return the trace events."""
    task = lu.tasks.quadratic()
    run = lu.train(
        task,
        method,
        seconds=seconds,
        batch_size=4,
        engine=lu.Virtual(jitter=0),
        progress=False,
        evaluate_every=10**9,
        **options,
    )
    return run.trace.events()


@pytest.mark.sampled
@pytest.mark.parametrize("module", MODULES)
def test_state_line_round_trips_and_invalid_lines_are_rejected(module):
    last = "Object.fromEntries(figure.controls.map(c => [c.name, c.options ? Object.keys(c.options).at(-1) : c.high]))"
    lines = node.node(module, f"[{last}, livingModule.read(figure, livingModule.line(figure, {last}, null)).settings]")
    assert lines[0] == lines[1]

    invalid = ["", "Other factor=1", "NAME what", "NAME nothing=1", "NAME CONTROL=wrong"]
    get_error = """template => {
      const line = template.replace("NAME", figure.name).replace("CONTROL", figure.controls[0].name);
      try { livingModule.read(figure, line); } catch (error) { return error.message; }
    }"""
    errors = node.node(module, f"{invalid}.map({get_error})")
    for line, error in zip(invalid, errors, strict=True):
        assert error, f"{line!r} was accepted."


@pytest.mark.sampled
@pytest.mark.parametrize("module", MODULES)
def test_output_is_valid_and_independent_of_step_size(module):
    run = """(steps => {
      const settings = {...livingModule.settingsOf(figure), ...figure.bet?.at}, model = figure.start(settings, data);
      const view = {settings, guess: figure.bet?.value ?? null, bet: null, told: false, outcome: null, data};
      for (const step of steps) figure.advance(model, step);
      return [figure.draw(model, view), figure.say(model, view)];
    })"""
    once, often = node.node(module, f"[[8], Array(64).fill(0.125)].map({run})")
    assert once == often

    svg, description = once
    assert not re.search("undefined|NaN|Infinity|null", svg + description)
    sizes = [float(size) for size in re.findall(r'font-size="([\d.]+)"', svg)]
    assert sizes
    assert min(sizes) >= 13


DRAW_ALL_LAYOUTS = """(() => {
  const opening = livingModule.openingOf(figure), drawings = [];
  const getExtreme = end => Object.fromEntries(figure.controls.map(
    c => [c.name, c.options ? Object.keys(c.options).at(end) : end ? c.high : c.low]));
  for (const [settings, told] of [[opening, false], [opening, true], [getExtreme(0), true], [getExtreme(-1), true]]) {
    const model = figure.start(settings, data), guess = figure.bet.value;
    if (told) figure.advance(model, figure.ends ?? figure.bet.runs);
    const outcome = told ? figure.bet.outcome(opening, data) : null;
    const view = {settings, data, guess, bet: told ? guess : null, told, outcome};
    drawings.push([false, true].map(narrow => figure.draw(model, {...view, narrow})));
  }
  return [figure.size, figure.narrowSize ?? null, drawings];
})()"""


@pytest.mark.sampled
@pytest.mark.parametrize("module", MODULES)
def test_wide_and_narrow_layouts_are_valid_and_legible(module):
    size, narrow_size, drawings = node.node(module, DRAW_ALL_LAYOUTS)
    assert size[0] == 820
    assert narrow_size, "The figure has no narrowSize."
    assert narrow_size[0] == 360

    for wide, narrow in drawings:
        assert wide != narrow
        for svg in (wide, narrow):
            assert not re.search("undefined|NaN|Infinity|null", svg)
            root = ElementTree.fromstring(f"<svg>{svg}</svg>")
            assert min(float(label.attrib["font-size"]) for label in root.iter("text")) >= 13


def get_batch_spans(events, worker):
    """Return the start and end time of each batch that a worker finishes within 36 seconds."""
    first_layer = [event for event in events if event.worker == worker and event.layer == 0]
    begins = [event.start for event in first_layer if event.kind == "forward"]
    ends = [event.end for event in first_layer if event.kind == "backward"]
    return [[begin, end] for begin, end in zip(begins, ends) if end <= 36]


@pytest.mark.parametrize("slow", [1, 3, 4, 10])
def test_race_matches_virtual_clock(slow):
    run = f"(m => {{ figure.advance(m, 36); return m.teams.map(team => team.spans); }})(figure.start({{slow: {slow}}}))"
    for team, method in zip(node.node("race", run), (lu.SyncSGD(4), lu.Hogwild(4))):
        events = trace_virtual_run(method, 36, slow={0: float(slow)})
        assert team == [get_batch_spans(events, worker) for worker in range(4)]


@pytest.mark.parametrize("workers, factor", [(2, 1), (5, 2), (8, 6)])
def test_lanes_match_virtual_clock(workers, factor):
    settings = f"{{workers: {workers}, factor: {factor}, jitter: 0, stumble: 0}}"
    lanes, waits = node.node(
        "lanes", f"(m => [m.spans, lanesModule.waiting(m)])(figure.advance(figure.start({settings}), 36))"
    )
    events = trace_virtual_run(lu.SyncSGD(workers), 36, slow={0: float(factor)})
    assert lanes == [get_batch_spans(events, worker) for worker in range(workers)]
    busy = sum(end - begin for lane in lanes for begin, end in lane)
    assert waits == pytest.approx(1 - busy / (36 * workers))


@pytest.mark.slow
def test_waiting_under_jitter_matches_virtual_clock():
    """Compare the means of long runs, because the two simulations use different RNGs."""
    settings = "{workers: 8, factor: 1, jitter: 0.3, stumble: 0}"
    short, long = (
        node.node("lanes", f"lanesModule.waiting(figure.advance(figure.start({settings}), {s}))") for s in (36, 36e3)
    )
    work = straggler_bench.schedule(8, 1, 0.3, seconds=36e3)
    busy = sum(end - begin for lane in work for begin, end in lane)
    assert long == pytest.approx(1 - busy / (8 * work[0][-1][1]), abs=0.01)
    assert short == pytest.approx(long, abs=0.01), "The displayed run must be representative."
