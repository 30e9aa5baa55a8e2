"""Tests of `TrainingLab` in a real JupyterLab, and of the checks that the browser tests rely on."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.course.browser.controls import enter, find_dead_shortcuts, train, use_widget
from tests.course.browser.lab import Lab
from tests.course.browser.page import POLL_MS, Notebook

pytestmark = [pytest.mark.browser, pytest.mark.timeout(900), pytest.mark.xdist_group("training_lab")]

TRAINING_LAB = """
import minilayup as lu
from ipywidgets import Dropdown, IntSlider
from minilayup.course import figures

staleness = IntSlider(0, max=7, description="Staleness")
update = Dropdown(options=["block", "layer"], description="Update")
figures.TrainingLab(
    lambda staleness, update: lu.Hogwild(staleness + 1), staleness=staleness, update=update, lr=0.2, samples=3200
)
"""


@pytest.fixture(scope="module")
def notebook(context: Any, lab: Lab) -> Iterator[Notebook]:
    lab.write_notebook("training.ipynb", TRAINING_LAB)
    with Notebook(context, lab, "training.ipynb") as opened:
        opened.run()
        yield opened


def test_training_lab_follows_its_sliders_and_keeps_earlier_runs(notebook: Notebook) -> None:
    [figure] = notebook.figures
    figure.get_by_role("slider", name="Staleness").press("End")
    figure.get_by_role("slider", name="Learning rate").press("ArrowLeft")
    figure.get_by_role("combobox", name="Update").press("ArrowDown")  # JupyterLab would select the next cell.
    notebook.wait_until_idle()
    figure.get_by_role("button", name="Train").press("Enter")
    figure.get_by_role("status").get_by_text("staleness 7, update layer, lr 0.1: ").wait_for()
    assert "staleness 0, update block, lr 0.2: accuracy" in figure.locator("svg").text_content()
    assert notebook.find_unnamed_images() == []
    assert notebook.find_unnamed_controls() == []
    assert notebook.find_kernel_errors() == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("theme", ["Light", "Dark"])
def test_text_has_contrast_in_both_themes(notebook: Notebook, theme: str) -> None:
    assert notebook.find_low_contrast(theme) == set()


def test_double_click_trains_once_and_shortcuts_still_work(notebook: Notebook) -> None:
    [figure] = notebook.figures
    runs = figure.locator("svg").text_content().count(", lr ")
    button = figure.get_by_role("button", name="Train")
    button.evaluate("button => { button.click(); button.click(); }")  # Both arrive before the kernel can answer.
    notebook.wait_until_idle()
    assert figure.locator("svg").text_content().count(", lr ") == runs + 1
    assert button.is_enabled()
    for control in (figure.locator("xpath=self::*[@tabindex]"), figure.get_by_role("combobox"), button):
        assert notebook.find_commands(control, "Shift+Enter") == ["notebook:move-cursor-down"]
        assert notebook.find_commands(control, "Control+s") == ["docmanager:save"]


def test_typed_learning_rate_is_used(notebook: Notebook) -> None:
    [figure] = notebook.figures
    enter(notebook, figure.get_by_role("textbox", name="Learning rate"), "0.05", "Enter")
    assert list(find_dead_shortcuts(notebook, "an entry")) == []
    assert list(train(notebook, figure)) == []
    assert "lr 0.05: " in figure.get_by_role("status").inner_text()


OTHER_SLIDERS = """
import ipywidgets as w
import minilayup as lu
from minilayup.course import figures

lab = figures.TrainingLab(
    lambda **_: lu.SGD(),
    even=w.IntSlider(2, min=2, max=8, step=2, description="Even", continuous_update=False),
    share=w.FloatSlider(0.5, min=0.25, max=1, step=0.25, description="Share"),
    decay=w.FloatLogSlider(0.01, min=-3, max=0, step=0.5, description="Decay", continuous_update=False),
    size=w.SelectionSlider(options=[8, 32, 128], description="Size", continuous_update=False),
    lr=0.1,
    samples=64,
)
lab
"""
EXECUTE = "async code => { await minilayupTest.panel.sessionContext.session.kernel.requestExecute({code}).done; }"
LOSSES_OF_FOCUS = {
    "disabled": "lab.controls['even'].disabled = True",
    "hidden": "lab.controls['share'].layout.display = 'none'",
    "removed": "lab.controls['decay'].close()",
    "rendered again": "lab.controls['size'].orientation = 'vertical'",
    "closed": "w.Widget.close_all()",
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("role", ["slider", "textbox"])
def test_other_sliders_use_their_values_and_hand_on_the_focus(context: Any, lab: Lab, role: str) -> None:
    lab.write_notebook(f"{role}.ipynb", OTHER_SLIDERS)
    with Notebook(context, lab, f"{role}.ipynb") as opened:
        opened.run()
        [figure] = opened.figures
        faults = list(use_widget(opened, figure)) if role == "textbox" else []
        for control, (loss, code) in zip(figure.get_by_role(role).element_handles(), LOSSES_OF_FOCUS.items()):
            control.focus()
            opened.page.evaluate(EXECUTE, code)
            opened.wait_until_idle()
            faults += find_dead_shortcuts(opened, f"the control was {loss}")
        assert not faults, "\n".join(faults)


def check_image_replaces_controls(notebook: Notebook, ending: str) -> None:
    assert notebook.page.get_by_role("button", name="Train").is_visible()
    notebook.page.get_by_role("slider").first.focus()
    notebook.page.evaluate(f"async () => {{ await minilayupTest.panel.sessionContext.{ending}; }}")
    notebook.page.get_by_text("Run the cell to use its controls").wait_for(timeout=60_000)
    assert not notebook.page.get_by_role("button", name="Train").is_visible()
    # The server cannot shut a kernel down while it restarts.
    is_ready = "() => (minilayupTest.panel.sessionContext.session?.kernel?.status ?? 'idle') === 'idle'"
    notebook.page.wait_for_function(is_ready, polling=POLL_MS)


def test_image_replaces_the_controls_after_a_kernel_restart(notebook: Notebook) -> None:
    """This test must be the last one that uses the notebook."""
    check_image_replaces_controls(notebook, "restartKernel()")
    assert list(find_dead_shortcuts(notebook, "a restart")) == []


CRASH = "session.kernel.requestExecute({code: 'import os; os._exit(1)'})"


@pytest.mark.exhaustive
@pytest.mark.parametrize("ending", ["shutdown()", CRASH], ids=["shutdown", "crash"])
def test_image_replaces_the_controls_however_the_kernel_ends(context: Any, lab: Lab, ending: str) -> None:
    name = f"{ending[:7]}.ipynb"
    lab.write_notebook(name, TRAINING_LAB)
    with Notebook(context, lab, name) as opened:
        opened.run()
        check_image_replaces_controls(opened, ending)


FAULTY = """
import ipywidgets as w
from IPython.display import HTML, display

def fail(change):
    raise RuntimeError("one is too many")

slider = w.IntSlider(readout=False)
slider.observe(fail, "value")
box = w.VBox([w.HTML("<b>Apples</b>"), slider])
box.add_class("minilayup-figure")

image = "data:image/gif;base64,R0lGODlhAQABAAAAACw="
shapes = "<svg><rect width='9' height='9'></rect></svg><svg role='img' aria-label='named'></svg>"
display(box, HTML(f"<img src='{image}'>{shapes}"))
"""
INJECT_FAULTS = """figure => {
  figure.querySelector('b').style.color = 'silver';
  figure.insertAdjacentHTML('beforeend', '<div style="width: 2000px">wide</div>');
  figure.insertAdjacentHTML('beforeend', `<svg height="30"><rect width="90" height="30" fill="#800000"></rect>
    <text x="9" y="20" fill="#000">dark</text></svg>`);
  console.error('a widget complains');
}"""


@pytest.mark.exhaustive
def test_checks_detect_injected_faults(context, lab: Lab) -> None:
    """Run the checks on a notebook that contains every fault they look for."""
    lab.write_notebook("faulty.ipynb", FAULTY, "1 / 0", "'not run'")
    with Notebook(context, lab, "faulty.ipynb") as faulty:
        faulty.run()
        assert any("ZeroDivisionError" in text for text in faulty.find_tracebacks())
        assert len(faulty.find_unexecuted_cells()) == 1
        assert "'not run'" in faulty.find_unexecuted_cells()[0]
        assert len(faulty.find_unnamed_images()) == 2, faulty.find_unnamed_images()
        assert faulty.find_unnamed_controls() == ["a slider without a name"]

        [figure] = faulty.figures
        assert not any("one is too many" in text for text in faulty.find_kernel_errors())
        figure.get_by_role("slider").press("ArrowRight")
        faulty.page.wait_for_function("() => minilayupTest.errors.join().includes('one is too many')")
        assert any("one is too many" in text for text in faulty.find_kernel_errors())

        assert faulty.find_low_contrast("Light") == set()
        assert faulty.find_clipped_elements() == []
        figure.evaluate(INJECT_FAULTS)
        assert faulty.find_low_contrast("Light") == {("#c0c0c0", "#ffffff"), ("#000000", "#800000")}
        assert len(faulty.find_clipped_elements()) == 1
        assert any("a widget complains" in text for text in faulty.console_errors)
