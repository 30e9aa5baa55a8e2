"""Tests that apply to every matplotlib figure: controls, state, data, table, plot, description and finding."""

from __future__ import annotations

import html
import json
import re
import xml.etree.ElementTree as ElementTree
from functools import cache
from typing import Any

import node
import numpy as np
import pytest
from figures import teaser

from minilayup import ArgumentError
from minilayup._compat.figures.controls import Number
from minilayup.course import notebook
from minilayup.course.figures import FIGURES, LIVING
from minilayup.course.lesson import LESSONS
from minilayup.runtime.results import plotting
from tests.course.lessons.lessons import NOTEBOOKS, load

SVG = "{http://www.w3.org/2000/svg}"


# The quick suite draws each figure that needs no training, and checks the inherited behavior on these two.
QUICK = ("00 sampler", "03")
EXHAUSTIVE = ("00", "05", "06", "08")  # These take the longest to compute, and no current lesson shows them.
MARKS = dict.fromkeys(QUICK, ()) | dict.fromkeys(EXHAUSTIVE, pytest.mark.exhaustive)
CASES = {key: pytest.param(key, marks=MARKS.get(key, pytest.mark.slow)) for key in FIGURES}


@cache
def get_shared_figure(key):
    return FIGURES[key]()


@pytest.fixture(params=CASES.values())
def key(request):
    return request.param


@pytest.fixture
def figure(key):
    """Return a figure in its initial state. Instances are shared because some precompute their data."""
    shared = get_shared_figure(key)
    shared.predicted = None
    shared.told = False
    shared.set(**{name: control.start for name, control in shared.controls.items()})
    return shared


def collect_numbers(value: Any) -> list[float]:
    """Collect all numbers from nested lists, dictionaries and arrays."""
    if isinstance(value, dict):
        return [n for v in value.values() for n in collect_numbers(v)]
    if isinstance(value, (str, bytes)) or value is None:
        return []
    if isinstance(value, (list, tuple, set)):
        return [n for v in value for n in collect_numbers(v)]
    return [float(n) for n in np.asarray(value, dtype=float).ravel()]


def check_svg(figure: Any) -> ElementTree.Element:
    """Assert that the SVG is valid, has an accessible name, and has enough contrast in both themes."""
    svg = figure.svg()
    root = ElementTree.fromstring(svg)
    assert root.get("role") == "img"
    assert root.get("aria-label") == f"{figure.title}. {figure.text()}"
    assert "nan" not in svg.replace("nance", "")
    for element in root.iter():
        if element.tag in (f"{SVG}path", f"{SVG}use", f"{SVG}rect", f"{SVG}text"):
            check_contrast(element)
    return root


def check_contrast(element: ElementTree.Element) -> None:
    style = dict(re.findall(r"([\w-]+):\s*([^;]+)", element.get("style", "")))
    style |= {k: element.get(k, "") for k in ("fill", "stroke", "opacity", "fill-opacity") if element.get(k)}
    for opacity in ("opacity", "fill-opacity", "stroke-opacity"):
        assert float(style.get(opacity, 1)) in (0, 1), f"{style} is semi-transparent."
    if float(style.get("opacity", 1)) == 0:
        return
    for paint in ("fill", "stroke"):
        color = style.get(paint, "none").strip()
        if float(style.get(f"{paint}-opacity", 1)) == 0 or not color.startswith("#"):
            continue
        for theme, background in plotting.BACKGROUNDS.items():
            assert plotting.contrast(color, background) >= 3, f"{color} on the {theme} theme"


def test_has_title_finding_and_controls(figure):
    assert figure.title
    assert figure.finding.endswith(".")
    assert figure.controls


@pytest.mark.ci_cases("00 sampler", "03", "07", "09")
def test_every_control_value_gives_valid_output(figure):
    for name, control in figure.controls.items():
        before = figure.text()
        changed = 0
        for value in control.samples:
            figure.set(**{name: value})
            data = figure.data()
            assert np.isfinite(collect_numbers(data)).all(), (name, value)
            check_svg(figure)
            assert figure.text().strip()
            changed += figure.text() != before
            table = figure.table()
            assert table.rows
            assert all(len(row) == len(table.columns) for row in table.rows)
            assert str(table)
            assert "<table" in table._repr_html_()
        assert changed, f"{name} does not affect the description."
        figure.set(**{name: control.start})


def test_invalid_setting_is_rejected(figure):
    name, control = next(iter(figure.controls.items()))
    with pytest.raises(ArgumentError):
        figure.set(**{name: control.high + 1 if isinstance(control, Number) else "no such thing"})
    with pytest.raises(ArgumentError, match="control='nothing'"):
        figure.set(nothing=1)
    assert figure.settings == {name: control.start for name, control in figure.controls.items()}


def test_state_line_round_trips(figure, monkeypatch):
    for name, control in figure.controls.items():
        figure.set(**{name: control.samples[-1]})
    figure.predict(figure.prediction.answer.samples[1])
    line = figure.state()
    assert "\n" not in line

    monkeypatch.setattr(type(figure), "prepare", lambda self, name: None)  # Only one setting is needed.
    restored = type(figure)()
    restored.restore(line)
    assert restored.state() == line
    assert restored.svg() == figure.svg()
    assert restored.text() == figure.text()


@pytest.mark.parametrize(
    "line", ["", "Other factor=1", "NAME factor", "NAME nothing=1", "NAME predicted=[]", "NAME 'x"]
)
def test_invalid_state_line_is_rejected(figure, line):
    before = figure.state()
    with pytest.raises(ArgumentError):
        figure.restore(line.replace("NAME", type(figure).__name__))
    assert figure.state() == before


def test_prediction_is_drawn_with_outcome(figure):
    before = figure.svg()
    outcome = figure.outcome()
    assert figure.prediction.answer.allow("outcome", outcome) == outcome  # The reader can enter the correct answer.
    figure.predict(figure.prediction.answer.samples[0])
    assert "You predicted" in figure.text()
    svg = figure.svg()
    assert svg != before
    assert "your prediction" in svg


def test_exports_static_html_and_svg(figure, tmp_path):
    page = figure.static()
    assert page.startswith("<figure>")
    assert "<figcaption>" in page
    assert 'role="img"' in page
    path = figure.save(tmp_path / "picture.svg")
    text = path.read_text("utf-8")
    assert "currentColor" not in text
    assert "#ffffff" in text
    ElementTree.fromstring(text)


def test_widget_reveals_plot_after_prediction(figure):
    widgets = pytest.importorskip("ipywidgets")
    _, form, body = figure.widget().children
    assert body.layout.display == "none"
    submit = next(w for w in form.children[1].children if isinstance(w, widgets.Button))
    submit.click()
    assert body.layout.display == ""
    assert figure.predicted is not None
    controls, plot, description, _ = body.children
    assert "<svg" in plot.value
    assert html.unescape(description.value) == figure.text()
    name, control = next(iter(figure.controls.items()))
    before = description.value
    box = controls.children[0].children[0] if isinstance(control, Number) else controls.children[0]
    other = next(value for value in control.samples if value != control.value)
    box.value = other
    assert figure.settings[name] == other
    assert description.value != before


@pytest.mark.sampled
@pytest.mark.parametrize("key", [CASES[key] if cls.trains else key for key, cls in FIGURES.items()])
def test_labels_are_real_text_of_at_least_12_pixels(figure):
    root = check_svg(figure)
    texts = [element for element in root.iter(f"{SVG}text")]
    assert len(texts) >= 4
    for element in texts:
        size = re.search(r"font(?:-size)?:[^;]*?([\d.]+)px", element.get("style", ""))
        assert size is None or float(size[1]) * 96 / 72 >= 11.9, "".join(element.itertext())


@pytest.mark.parametrize("key", [case for key, case in CASES.items() if key in LESSONS])
def test_lesson_finding_holds(figure, key):
    findings = load(key).FINDINGS
    assert len(findings) >= 3
    for line, holds in findings:
        figure.restore(line)
        assert holds(figure.data()), f"{figure.finding} does not hold at: {line}"


@pytest.mark.slow
@pytest.mark.parametrize("path", NOTEBOOKS, ids=lambda path: path.stem)
def test_notebook_preview_is_up_to_date(path):
    """Compare the alt text with the figure's description. Run ``make figures`` if they differ."""
    if path.name[:2] in LIVING and not node.found():
        pytest.skip("Node.js is not installed. On Debian: apt install nodejs")
    description = teaser(path.name[:2])[1]
    title = notebook.source(json.loads(path.read_text("utf-8"))["cells"][0])
    assert f"![{description}](figures/{path.stem}.svg)" in title
    assert description in html.unescape((path.parent / "figures" / f"{path.stem}.svg").read_text("utf-8"))
