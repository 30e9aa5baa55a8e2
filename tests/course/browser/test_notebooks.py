"""Tests of every notebook in a real JupyterLab: execution, keyboard use, accessible names, themes and 400% zoom.

Chromium's accessibility tree stands in for a screen reader. No real screen reader has been tested.
"""

from __future__ import annotations

import pytest

from minilayup.runtime.results.plotting import contrast
from tests.course.browser.lab import NOTEBOOKS, Lab
from tests.course.browser.page import Notebook
from tests.course.browser.scripts import IDLE, STATE, STATUS

CASES = [
    pytest.param(path.name, id=path.stem, marks=pytest.mark.xdist_group(path.stem))
    for path in sorted(NOTEBOOKS.glob("*.ipynb"))
]

pytestmark = [pytest.mark.browser, pytest.mark.timeout(900)]
each_notebook = pytest.mark.parametrize("notebook", CASES, indirect=True)


@each_notebook
def test_run_all_shows_no_traceback(notebook: Notebook) -> None:
    assert notebook.find_tracebacks() == []
    assert notebook.find_unexecuted_cells() == []


@each_notebook
def test_every_control_moves_with_the_keyboard(notebook: Notebook) -> None:
    """Check that a figure's first control changes its description, and that the others change at least its state."""
    for figure in notebook.figures:
        for k, control in enumerate(notebook.get_controls(figure)):
            parts = control[:1] if notebook.get_role(control[0]) == "button" else control
            for part in parts:
                notebook.press(figure, part, STATUS if k == 0 else STATE)


@each_notebook
def test_held_key_does_not_queue_redraws(notebook: Notebook) -> None:
    """Check that only the redraw in progress and the final one follow the release, at any machine speed."""
    for figure in notebook.figures:
        first = notebook.get_controls(figure)[0]
        part = first[0] if notebook.get_role(first[0]) == "button" else first[-1]
        redraws, late = notebook.hold(figure, part)
        assert late <= 2, f"{notebook.describe(part)}: {late} of {redraws} redraws followed the key's release."


@each_notebook
@pytest.mark.parametrize("theme", ["Light", "Dark"])
def test_notebook_is_accessible_in_both_themes(notebook: Notebook, theme: str) -> None:
    notebook.set_theme(theme)
    try:
        assert notebook.find_unnamed_images() == []
        assert notebook.find_unnamed_controls() == []
        assert all(
            figure.locator(f"{STATUS}[role=status][aria-live=polite]").count() == 1 for figure in notebook.figures
        )
        faint = {pair for pair in notebook.get_text_colors() if contrast(*pair) < 4.5}
        assert not faint, "Text has too little contrast with its background."

        for figure in notebook.figures:
            notebook.reset(figure)
            notebook.press(figure, notebook.get_controls(figure)[0][0], STATUS)
        assert notebook.find_unnamed_controls() == []
        assert all(
            figure.locator(f"{STATUS}[role=status][aria-live=polite]").count() == 1 for figure in notebook.figures
        )
        notebook.save_screenshots(theme.lower())
    finally:
        notebook.set_theme("Light")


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


FAULTY = """
import time
from IPython.display import HTML, display
from minilayup.runtime.results import plotting
from minilayup.course.figures import Figure, Prediction
from minilayup.course.figures.controls import Number

class Faulty(Figure):
    title = "Faulty"
    finding = "It is slow, and it fails."
    is_slow = False
    def __init__(self):
        asked = Prediction("How many apples?", Number("Apples", 0, 9, 1, 5), {}, lambda data: data["n"])
        super().__init__({"n": Number("n", 0, 9, 1, 0)}, asked)
    def model(self, *, n):
        if n == 2:
            self.is_slow = True  # Only the held-key check, which comes next, needs slow redraws.
            raise RuntimeError("two is too many")
        return {"n": n}
    def draw(self, canvas):
        self.line = plotting.line(canvas.subplots(), 0)
    def update(self, data):
        if self.is_slow and data["n"]:
            time.sleep(3)  # Longer than a key is held, so the redraw always follows the release.
        self.line.set_data([0, data["n"]], [0, 1])
    def read(self, data):
        return f"n is {data['n']}."
    def table(self):
        raise NotImplementedError

image = "data:image/gif;base64,R0lGODlhAQABAAAAACw="
shapes = "<svg><rect width='9' height='9'></rect></svg><svg role='img' aria-label='named'></svg>"
display(Faulty().widget(), HTML(f"<img src='{image}'>{shapes}"))
"""
INJECT_FAULTS = """figure => {
  figure.querySelectorAll('label').forEach(label => { label.style.color = 'silver'; });
  figure.insertAdjacentHTML('beforeend', '<div style="width: 600px">wide</div>');
  console.error('a widget complains');
}"""


def test_checks_detect_injected_faults(context, lab: Lab) -> None:
    """Run the checks on a notebook that contains every fault they look for."""
    lab.write_notebook("faulty.ipynb", FAULTY, "1 / 0", "'not run'")
    with Notebook(context, lab, "faulty.ipynb") as faulty:
        faulty.run()
        faulty.submit_predictions()
        assert any("ZeroDivisionError" in text for text in faulty.find_tracebacks())
        assert len(faulty.find_unexecuted_cells()) == 1
        assert "'not run'" in faulty.find_unexecuted_cells()[0]
        assert len(faulty.find_unnamed_images()) == 2, faulty.find_unnamed_images()
        assert faulty.find_unnamed_controls() == ["a slider without a name"] * 2

        [figure] = faulty.figures
        box, slider = faulty.get_controls(figure)[0]
        assert not any("two is too many" in text for text in faulty.find_kernel_errors())
        faulty.press(figure, box, STATUS)
        slider.press("ArrowRight")
        faulty.page.wait_for_function("() => minilayupTest.errors.join().includes('two is too many')")
        assert any("two is too many" in text for text in faulty.find_kernel_errors())

        slider.press("ArrowRight")
        faulty.wait_until_idle()
        redraws, late = faulty.hold(figure, slider)
        assert redraws >= late >= 1

        assert all(contrast(*pair) >= 4.5 for pair in faulty.get_text_colors())
        figure.evaluate(INJECT_FAULTS)
        assert any(contrast(*pair) < 4.5 for pair in faulty.get_text_colors())
        faulty.resize(320, 256)
        assert len(faulty.find_clipped_elements()) == 1
        assert any("a widget complains" in text for text in faulty.console_errors)
