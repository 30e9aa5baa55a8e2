"""Tests of the Matplotlib widget figures, which notebooks of earlier releases display, in a real JupyterLab."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from minilayup.runtime.results.plotting import contrast
from tests.course.browser.lab import Lab
from tests.course.browser.page import Notebook
from tests.course.browser.scripts import STATE, STATUS

pytestmark = [pytest.mark.browser, pytest.mark.timeout(900), pytest.mark.xdist_group("widget_figures")]
# These have every kind of control. tests/course/figures draws all widget figures without a browser.
NAMES = ["ControlSampler", "StalenessLab", "Scheduler", "LaneView"]


@pytest.fixture(scope="module")
def notebook(context: Any, lab: Lab) -> Iterator[Notebook]:
    """Run a notebook that displays the widget figures, and submit all predictions."""
    lab.write_notebook("widgets.ipynb", "from minilayup import figures", *(f"figures.{name}()" for name in NAMES))
    with Notebook(context, lab, "widgets.ipynb") as opened:
        opened.run()
        opened.submit_predictions()
        yield opened


@pytest.mark.exhaustive
def test_every_control_moves_with_the_keyboard(notebook: Notebook) -> None:
    """Check that a figure's first control changes its description, and that the others change at least its state."""
    assert len(notebook.figures) == len(NAMES)
    for figure in notebook.figures:
        for k, control in enumerate(notebook.get_controls(figure)):
            parts = control[:1] if notebook.get_role(control[0]) == "button" else control
            for part in parts:
                notebook.press(figure, part, STATUS if k == 0 else STATE)


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["StalenessLab", "Scheduler", "LaneView"], ids=["slider", "button", "dropdown"])
def test_held_key_does_not_queue_redraws(notebook: Notebook, name: str) -> None:
    """Check that only the redraw in progress and the final one follow the release, at any machine speed."""
    figure = notebook.figures[NAMES.index(name)]
    first = notebook.get_controls(figure)[0]
    part = first[0] if notebook.get_role(first[0]) == "button" else first[-1]
    redraws, late = notebook.hold(figure, part)
    assert late <= 2, f"{notebook.describe(part)}: {late} of {redraws} redraws followed the key's release."


@pytest.mark.exhaustive
def test_images_and_controls_have_names_after_redraws(notebook: Notebook) -> None:
    assert notebook.find_unnamed_images() == []
    assert notebook.find_unnamed_controls() == []
    assert notebook.page.locator(f"{STATUS}[role=status][aria-live=polite]").count() == len(NAMES)


@pytest.mark.exhaustive
@pytest.mark.parametrize("theme", ["Light", "Dark"])
def test_text_has_contrast_in_both_themes(notebook: Notebook, theme: str) -> None:
    notebook.set_theme(theme)
    try:
        assert {pair for pair in notebook.get_text_colors() if contrast(*pair) < 4.5} == set()
    finally:
        notebook.set_theme("Light")


@pytest.mark.exhaustive
def test_nothing_is_clipped_at_400_percent_zoom(notebook: Notebook) -> None:
    notebook.resize(320, 256)
    try:
        assert notebook.find_clipped_elements() == []
    finally:
        notebook.resize(1280, 900)


@pytest.mark.exhaustive
def test_no_errors_or_external_requests(notebook: Notebook) -> None:
    """Check the logs accumulated by the tests above."""
    notebook.wait_until_idle()
    assert notebook.find_tracebacks() == []
    assert notebook.console_errors == []
    assert notebook.find_kernel_errors() == []
    assert notebook.external_requests == []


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


@pytest.mark.exhaustive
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


TRAINING_LAB = """
import sys
sys.modules["anywidget"] = None  # Importing it now fails.
import minilayup as lu
from ipywidgets import IntSlider
from minilayup.course import figures

staleness = IntSlider(0, max=7, description="Staleness")
figures.TrainingLab(lambda staleness: lu.Hogwild(staleness + 1), staleness=staleness, lr=0.2, samples=3200)
"""


def test_training_lab_follows_its_sliders_and_keeps_earlier_runs(context: Any, lab: Lab) -> None:
    lab.write_notebook("training.ipynb", TRAINING_LAB)
    with Notebook(context, lab, "training.ipynb") as notebook:
        notebook.run()
        [figure] = notebook.figures
        figure.get_by_role("slider", name="Staleness").press("End")
        figure.get_by_role("slider", name="Learning rate").press("ArrowLeft")
        notebook.wait_until_idle()
        figure.get_by_role("button", name="Train").press("Enter")
        figure.get_by_role("status").get_by_text("staleness 7, lr 0.1: ").wait_for()
        assert "staleness 0, lr 0.2: accuracy" in figure.locator("svg").text_content()
        assert notebook.find_kernel_errors() == []
