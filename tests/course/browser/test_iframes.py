"""Tests of figures in sandboxed iframes, which is how Colab displays each cell's output."""

from __future__ import annotations

import html
from types import SimpleNamespace

import pytest

from minilayup import SGD
from minilayup.course.figures import LIVING, TrainingLab

pytestmark = [pytest.mark.browser, pytest.mark.xdist_group("site")]

DARK_THEME = "<style>:root { --colab-primary-text-color: rgb(213, 213, 213); }</style>"


@pytest.fixture
def show(chromium):
    """Return a function that displays HTML in an iframe that may only run scripts. Fail on any error."""
    page = chromium.new_page(reduced_motion="reduce")
    errors = []
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)

    def show(output):
        content = html.escape(DARK_THEME + output)
        page.set_content(f'<iframe sandbox="allow-scripts" width="900" height="700" srcdoc="{content}"></iframe>')
        return page.frame_locator("iframe")

    yield show
    page.close()
    assert errors == []


@pytest.mark.parametrize("lesson", LIVING)
def test_browser_figure_works_alone_and_follows_theme(show, lesson):
    frame = show(LIVING[lesson]().page())
    frame.get_by_role("button", name="Submit prediction").press("Enter")
    verdict = frame.get_by_text("You predicted")
    assert verdict.evaluate("element => getComputedStyle(element).color") == "rgb(213, 213, 213)"


def test_every_widget_brings_its_own_script(show, monkeypatch):
    outputs = []

    def record(bundle, **_):
        outputs.append(bundle["text/html"])
        return SimpleNamespace(update=record)

    monkeypatch.setattr("IPython.display.display", record)
    for _ in range(2):
        TrainingLab(SGD, lr=0.1, samples=64)._ipython_display_()
    chart = '<div class="minilayup-figure minilayup-words"><svg></svg><p class="widget-html-content">Text</p></div>'
    frame = show(chart + outputs[-1])
    assert frame.get_by_role("status").inner_text() == "Text"
