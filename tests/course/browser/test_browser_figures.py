"""Tests of the browser figures in a real JupyterLab: predictions, controls and accessibility."""

from collections.abc import Iterator
from typing import Any

import pytest

from minilayup.course.figures import LIVING
from tests.course.browser.lab import Lab
from tests.course.browser.page import Notebook

pytestmark = [pytest.mark.browser, pytest.mark.timeout(900), pytest.mark.xdist_group("browser_figures")]
FIGURES = sorted(figure.__name__ for figure in LIVING.values())
STATUS = "[role=status]"
STATE_LINE = ".state input"


@pytest.fixture(scope="module")
def gallery(context: Any, lab: Lab) -> Iterator[Notebook]:
    """Run a notebook that displays every browser figure, each still asking for its prediction."""
    lab.write_notebook(
        "gallery.ipynb", "from minilayup.course import figures", *(f"figures.{name}()" for name in FIGURES)
    )
    with Notebook(context, lab, "gallery.ipynb") as opened:
        opened.page.emulate_media(reduced_motion="reduce")  # Skip animations. test_saved.py plays one.
        opened.run()
        for figure in opened.browser_figures:
            figure.locator("summary").press("Enter")  # Expand the State line.
        yield opened


def submit_prediction(figure: Any) -> None:
    """Submit the prediction with the keyboard and wait until the answer is revealed."""
    figure.locator("form.bet button").press("Enter")
    figure.locator("form.controls label >> visible=true").first.wait_for()


def test_figures_ask_for_prediction_and_fit_on_screen(gallery: Notebook) -> None:
    assert len(gallery.browser_figures) == len(FIGURES)
    for figure in gallery.browser_figures:
        assert figure.locator("form.bet >> visible=true").count() == 1
        assert figure.locator("svg[role=img][aria-label]").count() == 1
    heights = {name: figure.bounding_box()["height"] for name, figure in zip(FIGURES, gallery.browser_figures)}
    too_tall = {name: height for name, height in heights.items() if height > 680}
    assert too_tall == {}, "A figure and its controls must fit a 1280 × 800 window."
    assert gallery.find_tracebacks() == []
    assert gallery.find_unnamed_controls() == []


def test_predictions_and_controls_work_with_keyboard(gallery: Notebook) -> None:
    for figure in gallery.browser_figures:
        figure.scroll_into_view_if_needed()
        if figure.locator("form.bet >> visible=true").count():
            submit_prediction(figure)
        status = figure.locator(STATUS)
        line = figure.locator(STATE_LINE)
        assert "You predicted" in status.inner_text()
        controls = figure.locator("form.controls :is(input, select)")
        for k in range(controls.count()):
            control = controls.nth(k)
            before = line.input_value()
            control.press("ArrowUp" if control.evaluate("e => e.localName === 'select'") else "ArrowRight")
            if line.input_value() == before:
                control.press("ArrowDown" if control.evaluate("e => e.localName === 'select'") else "ArrowLeft")
            assert line.input_value() != before, f"{before}: control {k} changes nothing"
    assert gallery.find_unnamed_controls() == []


def test_figure_keeps_plain_keys_and_leaves_shortcuts_to_jupyterlab(gallery: Notebook) -> None:
    figure = gallery.browser_figures[FIGURES.index("Ink")]
    figure.locator(STATE_LINE).fill("Ink draw=2")
    figure.locator(STATE_LINE).press("Enter")
    for selector in ("[name=draw]", "[name=rule]", ".picture", STATE_LINE, ".reset"):
        control = figure.locator(selector)
        assert gallery.find_commands(control, "Control+s") == ["docmanager:save"], selector
        assert gallery.find_commands(control, "Shift+Enter") == ["runmenu:run"], selector
        assert figure.locator(STATE_LINE).input_value().endswith("draw=2"), "Shift+Enter has pressed the button."
    for key in ("ArrowDown", "b"):
        assert gallery.find_commands(figure.locator("[name=draw]"), key) == []
    for key in ("Control+a", "Control+c", "Control+v", "Control+z"):
        assert gallery.find_commands(figure.locator(STATE_LINE), key) == [], key


def test_figure_gets_its_keys_wherever_the_focus_is(gallery: Notebook) -> None:
    figure = gallery.browser_figures[FIGURES.index("Interleaving")]
    line = figure.locator(STATE_LINE)
    line.fill("Interleaving write=store order=custom")
    line.press("Enter")
    for selector in ("[name=order]", "[name=write]", ".play", ".picture"):
        for key in ("a", "b", "Backspace"):
            assert gallery.find_commands(figure.locator(selector), key) == [], selector
    assert line.input_value() == "Interleaving write=store order=custom moves=AAAA"


@pytest.mark.parametrize("theme", ["Light", "Dark"])
def test_text_has_contrast_in_both_themes(gallery: Notebook, theme: str) -> None:
    assert gallery.find_low_contrast(theme) == set()


def test_nothing_is_clipped_at_400_percent_zoom(gallery: Notebook) -> None:
    gallery.resize(320, 256)
    try:
        assert gallery.find_clipped_elements() == []
    finally:
        gallery.resize(1280, 900)


@pytest.mark.exhaustive
def test_invalid_state_line_displays_error_and_reset_figures_have_contrast(gallery: Notebook) -> None:
    """This test comes last, so that the other tests see the same figures whether or not it runs."""
    for figure in gallery.browser_figures:
        figure.locator(STATE_LINE).fill("Something else=1")
        figure.locator(STATE_LINE).press("Enter")
        assert "Something" in figure.locator(STATUS).inner_text()
        figure.get_by_role("button", name="Reset").press("Enter")
    for theme in ("Light", "Dark"):
        assert gallery.find_low_contrast(theme) == set(), theme
