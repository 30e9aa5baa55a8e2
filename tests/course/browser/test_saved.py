"""Tests that a notebook still shows its figures when it is reopened, opened as untrusted or exported as HTML."""

import json
import re
from pathlib import Path
from typing import Any

import pytest

from tests.course.browser.lab import Lab
from tests.course.browser.page import SCREENSHOT_DIR, Notebook

pytestmark = [pytest.mark.browser, pytest.mark.exhaustive, pytest.mark.timeout(900), pytest.mark.xdist_group("saved")]

SETUP = """
from IPython.display import HTML
import minilayup as lu
from ipywidgets import IntSlider
from minilayup.course import figures
from minilayup.display import plotting
"""
PLOT = """
canvas = plotting.canvas(4, 1.5)
canvas.subplots().set_title("Text inside the plot")
HTML(plotting.render(canvas, "An empty plot"))
"""
LAB = 'figures.TrainingLab(lu.Hogwild, lr=0.1, samples=640, workers=IntSlider(1, description="Workers"))'
CELLS = [SETUP, "figures.Race()", LAB, PLOT]
WINDOW = {"width": 1280, "height": 4200}  # Tall enough that JupyterLab renders every cell.

IMAGE = "workers 2, lr 0.1: accuracy"  # The alt text of the image that replaces the widget, after its second run.


def list_images(page: Any) -> list[str]:
    """Return the alt text of the visible images in the outputs."""
    images = page.locator(".jp-OutputArea-output img >> visible=true")
    return list(images.evaluate_all("images => images.filter(image => image.naturalWidth).map(image => image.alt)"))


def check_outputs(page: Any, name: str, expected: list[str]) -> None:
    """Check that the page shows exactly the expected images, and no remains of a widget or script."""
    page.get_by_alt_text(re.compile(expected[-1])).wait_for()
    if SCREENSHOT_DIR:
        page.screenshot(path=Path(SCREENSHOT_DIR, f"saved-{name}.png"))

    images = list_images(page)
    assert len(images) == len(expected), images
    assert all(re.search(pattern, alt) for pattern, alt in zip(expected, images)), images
    text = " ".join(page.locator(".jp-OutputArea").all_inner_texts())
    assert not re.search(r"Error displaying|Loading widget|VBox\(|Javascript|const |:has\(", text)


@pytest.fixture(scope="module")
def saved(context: Any, lab: Lab) -> Path:
    """Run a notebook, use its widgets, save it and shut its kernel down."""
    lab.write_notebook("saved.ipynb", *CELLS)
    with Notebook(context, lab, "saved.ipynb") as notebook:
        page = notebook.page
        notebook.resize(**WINDOW)
        notebook.run()
        page.get_by_role("slider", name="Workers").press("ArrowRight")
        notebook.wait_until_idle()
        page.get_by_role("button", name="Train").click()
        page.get_by_alt_text(re.compile(IMAGE)).wait_for(state="attached")
        notebook.wait_until_idle()

        assert list_images(page) == []  # The image of a working widget is hidden.
        assert page.get_by_role("img", name="An empty plot").get_by_text("Text inside").bounding_box()["height"] > 0
        assert notebook.console_errors == []
        assert notebook.find_kernel_errors() == []
        notebook.save()
    return lab.notebooks / "saved.ipynb"


def test_reopened_notebook_shows_images_and_working_browser_figure(context: Any, lab: Lab, saved: Path) -> None:
    with Notebook(context, lab, saved.name) as notebook:
        notebook.resize(**WINDOW)
        notebook.page.get_by_text("Error displaying widget").first.wait_for(state="attached")
        check_outputs(notebook.page, "reopened", [IMAGE])

        [figure] = notebook.browser_figures
        figure.get_by_role("button", name="Submit prediction").press("Enter")
        figure.get_by_text("the answer is 25%").wait_for()
        assert [error for error in notebook.console_errors if "model not found" not in error] == []
        assert notebook.external_requests == []


def test_page_that_cannot_save_new_runs_shows_the_image_until_the_cell_runs_again(context: Any, lab: Lab) -> None:
    lab.write_notebook("reloaded.ipynb", SETUP, LAB)
    with Notebook(context, lab, "reloaded.ipynb") as notebook:
        page = notebook.page
        notebook.run()
        notebook.save()
        page.reload()  # The kernel lives on.
        page.locator(".minilayup-run").wait_for(state="attached")
        page.get_by_text("Run the cell to use its controls").wait_for(timeout=60_000)
        assert not page.get_by_role("button", name="Train").is_visible()

        notebook.run()
        page.get_by_role("slider", name="Workers").press("ArrowRight")
        page.get_by_role("button", name="Train").click()
        notebook.wait_until_idle()
        notebook.save()
        assert list_images(page) == []
    assert IMAGE in (lab.notebooks / "reloaded.ipynb").read_text("utf-8")


def test_untrusted_notebook_shows_images(context: Any, lab: Lab, saved: Path) -> None:
    document = json.loads(saved.read_text("utf-8"))
    document["metadata"]["title"] = "This change invalidates the signature."
    saved.with_name("untrusted.ipynb").write_text(json.dumps(document), encoding="utf-8")

    with Notebook(context, lab, "untrusted.ipynb") as notebook:
        notebook.resize(**WINDOW)
        check_outputs(notebook.page, "untrusted", ["Lesson 00", IMAGE, "An empty plot"])
        label = notebook.page.locator(".jp-OutputArea-output").get_by_text("Text inside the plot")
        assert label.bounding_box()["height"] == 0
        assert notebook.console_errors == []


def test_exported_notebook_shows_images(chromium: Any, saved: Path) -> None:
    markup, _ = pytest.importorskip("nbconvert").HTMLExporter().from_filename(str(saved))
    page = chromium.new_page(viewport=WINDOW)
    try:
        page.route("**/*", lambda route: route.abort())  # nbconvert's template refers to scripts on CDNs.
        page.set_content(markup)
        page.get_by_role("button", name="Submit prediction").wait_for()
        check_outputs(page, "exported", [IMAGE])
    finally:
        page.close()
