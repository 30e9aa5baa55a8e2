"""Tests of the browser figures' models in Node.js: their common interface, and agreement with the virtual clock."""

import re
from xml.etree import ElementTree

import node
import pytest
from figures import NOTEBOOKS, has_current_png, teaser

import minilayup as lu
from minilayup.course.figures import LIVING
from minilayup.course.figures.browser import PREVIEWS

pytestmark = pytest.mark.node
MODULES = sorted(figure.module for figure in LIVING.values())


def trace_virtual_run(method, seconds, jitter=0, **options):
    """Train on the virtual clock and return the trace events."""
    task = lu.tasks.quadratic()
    run = lu.train(
        task,
        method,
        seconds=seconds,
        batch_size=4,
        engine=lu.Virtual(jitter=jitter),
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
    invalid += ["constructor", "NAME constructor=1", "NAME CONTROL=constructor", "NAME CONTROL=' '"]
    get_error = """template => {
      const line = template.replace("NAME", figure.name).replace("CONTROL", figure.controls[0].name);
      try { livingModule.read(figure, line); } catch (error) { return error.message; }
    }"""
    errors = node.node(module, f"{invalid}.map({get_error})")
    for line, error in zip(invalid, errors, strict=True):
        assert error, f"{line!r} was accepted."


@pytest.mark.sampled
@pytest.mark.parametrize("module", MODULES)
def test_state_line_takes_exactly_the_values_of_the_sliders(module):
    script = """[...figure.controls, {...figure.bet, name: "predicted"}].filter(c => !c.options).flatMap(c => {
      const isRead = value => {
        try { return Boolean(livingModule.read(figure, `${figure.name} ${c.name}=${value}`)); } catch { return false; }
      };
      const valid = livingModule.range(Math.round((c.high - c.low) / c.step) + 1).map(k => c.low + k * c.step);
      const invalid = [c.low - c.step, c.high + c.step, c.low + c.step / 2, NaN, Infinity];
      return [...[...valid, c.value].filter(value => !isRead(value)), ...invalid.filter(isRead)].map(x => [c.name, x]);
    })"""
    opening = "livingModule.openingOf(figure)"
    reopened = f"livingModule.read(figure, livingModule.line(figure, {opening}, null)).settings"
    wrong, before, after = node.node(module, f"[{script}, {opening}, {reopened}]")
    assert wrong == []
    assert before == after  # Otherwise a shared prediction would not be compared with its answer.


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


def round_numbers(svg):
    """Drop the last digits of coordinates, which may depend on the version of Node.js."""
    return re.sub(r"\d+(\.\d+)?", lambda number: f"{float(number[0]):.6f}", svg)


@pytest.mark.sampled
@pytest.mark.parametrize("key", LIVING)
def test_preview_is_current_and_its_alt_text_gives_no_instructions(key):
    svg, alt_text = teaser(key)
    path = NOTEBOOKS / "figures" / f"{PREVIEWS[LIVING[key].module]}.svg"
    assert round_numbers(path.read_text("utf-8")) == round_numbers(svg), "Run `make figures`."
    assert has_current_png(path)
    assert not re.search("undefined|NaN|Infinity|null|prediction", svg)
    assert not re.search(r"\b(click|drag|press|type|you)\b", alt_text, re.IGNORECASE)


SHOW_DATA_AT_TIME_ZERO = {"step_profile", "layup_timeline", "traffic_tradeoff", "claim_sweep"}


def inspect_preview(module, expression):
    """Evaluate a JavaScript expression in which ``model`` and ``view`` are those that the preview draws."""
    spy = f"{{...figure, draw: (model, view) => {{ result = {expression}; }}}}"
    return node.node(module, f"(() => {{ let result; still({spy}, data); return result; }})()")


@pytest.mark.sampled
@pytest.mark.parametrize("module", sorted(set(MODULES) - SHOW_DATA_AT_TIME_ZERO))
def test_preview_runs_and_names_a_case_other_than_the_predicted_one(module):
    drawings = "[model, figure.start(view.settings, data)].map(m => figure.draw(m, view))"
    shown, initial, view, asked = inspect_preview(module, f"[...{drawings}, view, figure.bet.at]")
    assert shown != initial
    assert not view["told"]
    assert any(view["settings"][name] != value for name, value in asked.items())

    root = ElementTree.fromstring(node.node(module, "still(figure, data)"))
    case, description = (label.text for label in root.findall("{*}text"))
    assert root.get("aria-label").endswith(f"{case} {description}")


@pytest.mark.sampled
@pytest.mark.parametrize("module", ["race", "lanes", "write_at_once", "machine", "ink", "vote", "gpu_sharing"])
def test_outcome_of_previewed_case_is_not_the_answer(module):
    shown, answer = inspect_preview(module, "[view.settings, figure.bet.at].map(at => figure.bet.outcome(at, data))")
    assert shown != pytest.approx(answer, rel=0.2)


@pytest.mark.parametrize("module", ["write_at_once", "pool"])
def test_preview_omits_a_comparison_that_reveals_the_answer(module):
    assert inspect_preview(module, "model.machines.length") == 1


def test_previewed_map_has_no_trial_near_the_answer():
    trials, bet = inspect_preview("delay_map", "[model.tries, figure.bet]")
    assert {trial["fate"] for trial in trials} == {"converges", "diverges"}
    assert not [trial for trial in trials if trial["workers"] > 3 and bet["low"] <= trial["rate"] <= bet["high"]]


@pytest.mark.parametrize(
    "module, line, settings",
    [
        ("race", "RaceInSmall factor=7 predicted=100", {"slow": 7}),
        ("lanes", "StragglerBench factor=3 workers=5 jitter=0.3", {"factor": 3, "workers": 5, "jitter": 0.3}),
        ("lanes", "StragglerBench factor=2.75 jitter=0.12", {"factor": 3, "jitter": 0.1}),
    ],
)
def test_accepts_stored_state_line(module, line, settings):
    assert node.node(module, f"livingModule.read(figure, {line!r}).settings").items() >= settings.items()


def get_batch_spans(events, worker):
    """Return the start and end time of each batch that a worker finishes within 36 seconds."""
    first_layer = [event for event in events if event.worker == worker and event.layer == 0]
    begins = [event.start for event in first_layer if event.kind == "forward"]
    ends = [event.end for event in first_layer if event.kind == "backward"]
    return [[begin, end] for begin, end in zip(begins, ends) if end <= 36]


@pytest.mark.sampled
@pytest.mark.parametrize("slow", [1, 3, 4, 10])
def test_race_matches_virtual_clock(slow):
    run = f"(m => {{ figure.advance(m, 36); return m.teams.map(team => team.spans); }})(figure.start({{slow: {slow}}}))"
    for team, method in zip(node.node("race", run), (lu.SyncSGD(4), lu.Hogwild(4))):
        events = trace_virtual_run(method, 36, slow={0: float(slow)})
        assert team == [get_batch_spans(events, worker) for worker in range(4)]


@pytest.mark.sampled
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
    events = trace_virtual_run(lu.SyncSGD(8), 2000, jitter=0.3)
    busy = sum(event.end - event.start for event in events if event.kind in ("forward", "backward"))
    assert long == pytest.approx(1 - busy / (8 * max(event.end for event in events)), abs=0.01)
    assert short == pytest.approx(long, abs=0.01), "The displayed run must be representative."


def test_stall_lengthens_one_batch_with_every_setting():
    script = """(({range}) => range(7).flatMap(n => range(6).flatMap(j => range(6).flatMap(f => range(n + 2).map(k => {
      const settings = {workers: n + 2, jitter: j / 10, factor: f + 1, stumble: String(k + 1)};
      const [stalled, usual] = [settings, {...settings, stumble: "0"}].map(s => figure.advance(figure.start(s), 99));
      const getDurations = m => m.spans[settings.stumble - 1].slice(0, 5).map(([begins, ends]) => ends - begins);
      const extra = getDurations(stalled).map((seconds, batch) => seconds - getDurations(usual)[batch]);
      const isVisible = stalled.stall.begins >= 12 && stalled.stall.begins < figure.ends;
      return isVisible && extra.map(Math.round).filter(Boolean).join() === "6" ? null : settings;
    })))))(livingModule).filter(Boolean)"""
    assert node.node("lanes", script) == []
