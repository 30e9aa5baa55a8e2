"""Living figures in a real JupyterLab: bet, moved, read, and alive again when the notebook is opened the next day."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from minilayup.course.figures import LIVING
from minilayup.runtime.results.plotting import contrast
from tests.course.browser.lab import Lab
from tests.course.browser.page import Notebook

pytestmark = [pytest.mark.browser, pytest.mark.timeout(900)]
FIGURES = sorted(figure.__name__ for figure in LIVING.values())
SAID = "[role=status]"
LINE = ".state input"


def write(lab: Lab, name: str, *cells: str) -> None:
    """A notebook of these cells."""
    nbformat = pytest.importorskip("nbformat")
    made = nbformat.v4.new_notebook(
        cells=[nbformat.v4.new_code_cell(text) for text in cells],
        metadata={"kernelspec": {"name": "python3", "display_name": "Python 3", "language": "python"}},
    )
    nbformat.write(made, lab.notebooks / name)


@pytest.fixture(scope="module")
def living(chromium: Any, lab: Lab) -> Iterator[Notebook]:
    """A notebook with each living figure, run, and all of them asked their question."""
    write(lab, "living.ipynb", "from minilayup import figures", *(f"figures.{name}()" for name in FIGURES))
    opened = Notebook(chromium, lab, "living.ipynb")
    opened.page.emulate_media(reduced_motion="reduce")  # the end at once; in other tests below they move
    try:
        opened.run()
        for figure in opened.living:
            figure.locator("summary").press("Enter")  # the State line
        yield opened
    finally:
        opened.close()


def bet(figure: Any) -> None:
    """Bet with the keyboard, and wait until the outcome is told."""
    figure.locator("form.bet button").press("Enter")
    figure.locator("form.controls label >> visible=true").first.wait_for()


def test_each_is_there_with_its_question_and_fits_on_the_screen(living: Notebook) -> None:
    assert len(living.living) == len(FIGURES)
    for figure in living.living:
        assert figure.locator("form.bet >> visible=true").count() == 1
        assert figure.locator("svg[role=img][aria-label]").count() == 1
        assert figure.bounding_box()["height"] <= 680, "at 1280 × 800 the figure and its controls are seen at once"
    assert living.tracebacks() == [] and living.unnamed_controls() == []


def test_each_is_bet_on_and_moved_with_the_keyboard(living: Notebook) -> None:
    for figure in living.living:
        figure.scroll_into_view_if_needed()
        if figure.locator("form.bet >> visible=true").count():
            bet(figure)
        said, line = figure.locator(SAID), figure.locator(LINE)
        assert "Your bet for the question was" in said.inner_text()
        controls = figure.locator("form.controls :is(input, select)")
        for k in range(controls.count()):
            control, before = controls.nth(k), line.input_value()
            control.press("ArrowUp" if control.evaluate("e => e.localName === 'select'") else "ArrowRight")
            if line.input_value() == before:
                control.press("ArrowDown" if control.evaluate("e => e.localName === 'select'") else "ArrowLeft")
            assert line.input_value() != before, f"{before}: control {k} changes nothing"
    assert living.unnamed_controls() == []


def test_a_line_of_something_else_is_answered_in_words(living: Notebook) -> None:
    for figure in living.living:
        figure.locator(LINE).fill("Something else=1")
        figure.locator(LINE).press("Enter")
        assert "Something" in figure.locator(SAID).inner_text()
        figure.get_by_role("button", name="Reset").press("Enter")


@pytest.mark.parametrize("theme", ["Light", "Dark"])
def test_each_can_be_read_in_both_themes(living: Notebook, theme: str) -> None:
    living.theme(theme)
    try:
        assert [pair for pair in living.inks() if contrast(*pair) < 4.5] == []
    finally:
        living.theme("Light")


def test_nothing_is_cut_off_at_400_per_cent(living: Notebook) -> None:
    living.resize(320, 256)
    try:
        assert living.cut_off() == []
    finally:
        living.resize(1280, 900)


@pytest.mark.parametrize("cell, button", [("Race", "Bet, and let it run"), ("StragglerBench", "Bet, and see")])
def test_what_it_means_opens_after_the_bet(chromium: Any, lab: Lab, cell: str, button: str) -> None:
    nbformat = pytest.importorskip("nbformat")
    write(lab, "meaning.ipynb", f"from minilayup import figures\nfigures.{cell}()")
    made = nbformat.read(lab.notebooks / "meaning.ipynb", 4)
    fold = '<details class="meaning"><summary>After your bet: what it means</summary>\n\nThis.\n\n</details>'
    made.cells.append(nbformat.v4.new_markdown_cell(fold))
    nbformat.write(made, lab.notebooks / "meaning.ipynb")
    opened = Notebook(chromium, lab, "meaning.ipynb")
    try:
        opened.run()
        assert opened.page.locator("details[open]").count() == 0
        opened.page.get_by_role("button", name=button, exact=True).press("Enter")
        opened.page.locator("details[open]").wait_for()
    finally:
        opened.close()


def test_they_are_alive_when_the_notebook_is_opened_again(chromium: Any, lab: Lab) -> None:
    """Nothing is run, and the kernel knows nothing of them."""
    write(lab, "tomorrow.ipynb", "from minilayup import figures\nfigures.Race()")
    today = Notebook(chromium, lab, "tomorrow.ipynb")
    try:
        today.run()
        today.living[0].wait_for()
        today.page.evaluate("() => jupyterapp.commands.execute('docmanager:save')")
    finally:
        today.close()
    tomorrow = Notebook(chromium, lab, "tomorrow.ipynb")
    try:
        [figure] = tomorrow.living
        bet(figure)
        assert "it is 25 %" in figure.locator(SAID).inner_text()
        assert tomorrow.console == [] and tomorrow.outside == []
    finally:
        tomorrow.close()


def test_as_a_widget_it_tells_python_its_state(chromium: Any, lab: Lab) -> None:
    write(lab, "widget.ipynb", "from minilayup import figures\nw = figures.Race().widget()\nw", "print(w.state)")
    opened = Notebook(chromium, lab, "widget.ipynb")
    try:
        opened.run()
        bet(opened.living[0])
        opened.idle()
        for command in ("move-cursor-down", "run-cell"):
            opened.page.evaluate("command => jupyterapp.commands.execute(command)", f"notebook:{command}")
        opened.page.get_by_text("Race slow=4 predicted=50", exact=True).wait_for()
        assert opened.console == [] and opened.outside == []
    finally:
        opened.close()
