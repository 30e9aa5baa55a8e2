"""Tests that Shift+Enter goes on to the next cell and keeps the student's prediction and runs."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.course.browser.lab import Lab
from tests.course.browser.page import POLL_MS, Notebook

pytestmark = [pytest.mark.browser, pytest.mark.timeout(900), pytest.mark.xdist_group("advance")]

FIGURE = """
from minilayup.course import figures
figures.Race()
"""
# A run waits while the file "hold" exists.
WIDGET = """
import os, time
import minilayup as lu
from ipywidgets import IntSlider

def create_method(workers):
    while os.path.exists("hold"):
        time.sleep(0.01)
    return lu.Hogwild(workers)

figures.TrainingLab(create_method, lr=0.1, samples=64, workers=IntSlider(1, min=1, description="Workers"))
"""
CONTENT = "minilayupTest.panel.content"


@pytest.fixture(scope="module")
def notebook(context: Any, lab: Lab) -> Iterator[Notebook]:
    lab.write_notebook("advance.ipynb", FIGURE, WIDGET, "'the next cell'")
    with Notebook(context, lab, "advance.ipynb") as opened:
        opened.page.emulate_media(reduced_motion="reduce")  # Skip the animations.
        opened.run()
        yield opened


def get_cell(notebook: Notebook, index: int) -> Any:
    return notebook.page.locator(".jp-Notebook .jp-Cell").nth(index)


def go_on(notebook: Notebook, to: int) -> None:
    """Press Shift+Enter, and wait until the cell with index ``to`` has the focus."""
    notebook.page.keyboard.press("Shift+Enter")
    has_arrived = f"to => {CONTENT}.widgets[to].node === document.activeElement"
    notebook.page.wait_for_function(has_arrived, arg=to, polling=POLL_MS, timeout=60_000)


def predict(notebook: Notebook) -> None:
    notebook.page.locator("[name=bet]").fill("35")
    notebook.page.get_by_role("button", name="Submit prediction").click()


def has_prediction(notebook: Notebook) -> bool:
    notebook.wait_until_idle()
    return notebook.page.locator(".state input").input_value().endswith("predicted=35")


def train(notebook: Notebook) -> None:
    notebook.page.get_by_role("button", name="Train").click()


def count_runs(notebook: Notebook) -> int:
    notebook.wait_until_idle()
    return notebook.figures[0].locator("svg").text_content().count(", lr ")


def test_going_on_keeps_the_prediction_and_the_settings(notebook: Notebook) -> None:
    predict(notebook)
    go_on(notebook, to=1)
    assert has_prediction(notebook)

    notebook.page.locator("[name=slow]").press("End")
    go_on(notebook, to=1)
    assert has_prediction(notebook)

    get_cell(notebook, 0).locator(".jp-InputPrompt").click()
    go_on(notebook, to=1)
    assert has_prediction(notebook)
    notebook.page.locator("[name=slow]").press("ArrowLeft")
    assert "slow=9 " in notebook.page.locator(".state input").input_value()


def test_going_on_keeps_the_runs(notebook: Notebook) -> None:
    if not has_prediction(notebook):
        predict(notebook)
    runs = count_runs(notebook) + 1
    train(notebook)
    assert count_runs(notebook) == runs
    go_on(notebook, to=2)
    assert count_runs(notebook) == runs

    readout = notebook.page.get_by_role("textbox", name="Workers")
    readout.fill("3")
    go_on(notebook, to=2)
    assert count_runs(notebook) == runs

    get_cell(notebook, 0).locator(".jp-InputPrompt").click()
    go_on(notebook, to=1)
    go_on(notebook, to=2)
    assert count_runs(notebook) == runs

    hold = notebook.lab.notebooks / "hold"
    hold.touch()
    try:
        train(notebook)
        go_on(notebook, to=2)
        notebook.page.get_by_role("button", name="Train").click(force=True)  # It is disabled.
        go_on(notebook, to=2)
        for _ in range(2):  # The figure's cell has to wait for the kernel.
            get_cell(notebook, 0).locator(".jp-InputPrompt").click()
            go_on(notebook, to=1)
    finally:
        hold.unlink()
    assert count_runs(notebook) == runs + 1
    assert has_prediction(notebook)
    assert notebook.figures[0].get_by_role("status").inner_text().startswith("workers 3, lr 0.1: accuracy")


@pytest.mark.parametrize("how", ["editor", "Control+Enter", "edited"])
def test_cell_still_runs_on_purpose(notebook: Notebook, how: str) -> None:
    train(notebook)
    assert count_runs(notebook) > 1
    if how != "Control+Enter":
        get_cell(notebook, 1).locator(".cm-line").last.click()
    if how == "edited":
        notebook.page.keyboard.type("# A comment.")
        notebook.page.get_by_role("slider", name="Workers").click()
    notebook.page.keyboard.press(how if how == "Control+Enter" else "Shift+Enter")
    assert count_runs(notebook) == 1


def test_going_on_keeps_the_prediction_beside_a_second_view(notebook: Notebook) -> None:
    if not has_prediction(notebook):
        predict(notebook)
    cell, view = get_cell(notebook, 0), notebook.page.locator(".jp-LinkedOutputView")
    cell.locator(".jp-InputPrompt").click()
    notebook.page.evaluate("async () => { await jupyterapp.commands.execute('notebook:create-output-view'); }")
    try:
        view.get_by_role("button", name="Submit prediction").wait_for()
        cell.locator(".jp-InputPrompt").click()
        go_on(notebook, to=1)
        notebook.wait_until_idle()
        assert [part.locator(".state input").count() for part in (cell, view)] == [1, 1]  # Neither is a preview.
    finally:
        notebook.page.locator(".lm-TabBar-tab", has_text="Output View").locator(".lm-TabBar-tabCloseIcon").click()
        view.wait_for(state="detached")
    assert has_prediction(notebook)


def test_cells_run_in_a_new_kernel(notebook: Notebook) -> None:
    """This test must be the last one that uses the notebook."""
    get_cell(notebook, 0).locator(".cm-line").last.click()
    go_on(notebook, to=1)
    assert not has_prediction(notebook)
    predict(notebook)

    notebook.page.evaluate("async () => { await minilayupTest.panel.sessionContext.restartKernel(); }")
    notebook.page.get_by_text("Run the cell to use its controls").wait_for()
    get_cell(notebook, 0).locator(".jp-InputPrompt").click()
    go_on(notebook, to=1)
    go_on(notebook, to=2)
    notebook.page.get_by_role("button", name="Train").wait_for()  # It needs the first cell's import.
    assert count_runs(notebook) == 1
    assert has_prediction(notebook)
