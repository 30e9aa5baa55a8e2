"""Tests of every notebook in a real JupyterLab: execution, formulas, accessible names and 400% zoom.

Chromium's accessibility tree stands in for a screen reader. No real screen reader has been tested.
"""

import pytest

from tests.course.browser.controls import use_browser_figure, use_widget
from tests.course.browser.lab import NOTEBOOKS, Lab
from tests.course.browser.page import SCREENSHOT_DIR, Notebook
from tests.course.browser.scripts import BROKEN_FORMULAS, IDLE

CASES = [
    pytest.param(path.name, id=path.stem, marks=pytest.mark.xdist_group(path.stem))
    for path in sorted(NOTEBOOKS.glob("*.ipynb"))
]

pytestmark = [pytest.mark.browser, pytest.mark.timeout(900)]


def each_notebook(test):
    return pytest.mark.ci_cases("09_layup")(pytest.mark.parametrize("notebook", CASES, indirect=True)(test))


@each_notebook
def test_run_all_shows_no_traceback(notebook: Notebook) -> None:
    assert notebook.find_tracebacks() == []
    assert notebook.find_unexecuted_cells() == []


@each_notebook
def test_images_and_controls_have_names(notebook: Notebook) -> None:
    assert notebook.find_unnamed_images() == []
    assert notebook.find_unnamed_controls() == []
    if SCREENSHOT_DIR:
        for theme in ("Dark", "Light"):
            notebook.set_theme(theme)
            notebook.save_screenshots(theme.lower())


@each_notebook
def test_formulas_are_typeset(notebook: Notebook) -> None:
    assert notebook.page.evaluate(BROKEN_FORMULAS, ".jp-RenderedMarkdown") == []


@each_notebook
def test_nothing_is_clipped_at_400_percent_zoom(notebook: Notebook) -> None:
    """Emulate a 1280 × 1024 window at 400% zoom, which is 320 × 256 CSS pixels, with the side panel closed."""
    notebook.resize(320, 256)
    try:
        assert notebook.find_clipped_elements() == []
        notebook.save_screenshots("zoom", whole=False)
    finally:
        notebook.resize(1280, 900)


@each_notebook
def test_controls_use_their_values_and_leave_the_shortcuts_working(notebook: Notebook) -> None:
    notebook.page.locator("details").evaluate_all("folds => folds.forEach(fold => { fold.open = false; })")
    notebook.page.emulate_media(reduced_motion="reduce")  # Skip the animations.
    faults = [fault for figure in notebook.browser_figures for fault in use_browser_figure(notebook, figure)]
    faults += [fault for figure in notebook.figures for fault in use_widget(notebook, figure)]
    assert not faults, "\n".join(faults)
    assert notebook.page.locator("details.meaning:not([open])").count() == 0, "A prediction opens its explanation."


@each_notebook
def test_no_errors_or_external_requests(notebook: Notebook) -> None:
    """Check the logs accumulated by the tests above. This test must come last for each notebook."""
    notebook.wait_until_idle()
    assert notebook.console_errors == []
    assert notebook.find_kernel_errors() == []
    assert notebook.external_requests == []


HOLD_MESSAGES = """() => {
  const send = WebSocket.prototype.send, held = [];
  WebSocket.prototype.send = function (data) { held.push(() => send.call(this, data)); };
  window.releaseMessages = () => { WebSocket.prototype.send = send; held.forEach(deliver => deliver()); };
}"""


@pytest.mark.exhaustive
def test_page_is_not_idle_while_a_request_is_in_transit(context, lab: Lab) -> None:
    code = """
import ipywidgets
button = ipywidgets.Button(description="Ask")
button.on_click(lambda _: setattr(button, "description", "Answered"))
button
"""
    lab.write_notebook("transit.ipynb", code)
    with Notebook(context, lab, "transit.ipynb") as opened:
        opened.run()
        opened.page.evaluate(HOLD_MESSAGES)
        opened.page.get_by_role("button", name="Ask", exact=True).press("Enter")
        opened.page.evaluate("() => { minilayupTest.changed = -Infinity; }")
        assert not opened.page.evaluate(IDLE)

        opened.page.evaluate("() => releaseMessages()")
        opened.wait_until_idle()
        assert opened.page.get_by_role("button", name="Answered").count() == 1
