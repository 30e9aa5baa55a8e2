"""Test that every control of every lesson uses the value that it shows, however the student leaves it."""

import itertools
import json
import math
import re
from collections.abc import Iterator
from typing import Any

import pytest

from minilayup.course import figures
from tests.course.browser.controls import is_same
from tests.course.browser.lab import NOTEBOOKS, Lab
from tests.course.browser.page import Notebook

pytestmark = [pytest.mark.browser, pytest.mark.timeout(900), pytest.mark.xdist_group("values")]

# Training is replaced by a report of its arguments, which appears in the widget's status.
SETUP = """
import itertools, json, pathlib, time

import ipywidgets as w
from ipywidgets import *

import minilayup as lu
from minilayup.course import figures
from minilayup.course.figures import training_lab

calls = itertools.count()

def report(task, method, lr, **_):
    raise RuntimeError(json.dumps([next(calls), *method, lr]))

def create_lab(_, lr, **controls):
    def describe(**values):
        labels = {name: getattr(control, "_options_full", ()) for name, control in controls.items()}
        return [next((label for label, v in labels[name] if v == value), value) for name, value in values.items()]

    return training_lab.TrainingLab(describe, lr, **controls)

training_lab.train = report
training_lab.small_task = lambda: None
figures.TrainingLab = create_lab
"""
# The kinds of controls that an instructor may add. The last one gets other options once it is displayed.
INSTRUCTOR = """
size = w.SelectionSlider(options=[1, 2, 3], description="Size", continuous_update=False)
figures.TrainingLab(
    None,
    even=w.IntSlider(2, min=2, max=8, step=2, description="Even", continuous_update=False),
    share=w.FloatSlider(0.004, min=0.002, max=0.01, step=0.002, description="Share"),
    decay=w.FloatLogSlider(0.01, min=-3, max=0, step=0.5, description="Decay", continuous_update=False),
    span=w.IntRangeSlider(value=(2, 8), max=8, description="Span"),
    count=w.BoundedIntText(16, min=2, max=32, description="Count"),
    noise=w.FloatText(0.5, description="Noise"),
    flag=w.Checkbox(description="Flag"),
    size=size,
    lr=0.1,
)._ipython_display_()
size.options = [8, 32, 128]
"""
LAB_CONTROLS = ".widget-box:not(.widget-vbox) > :not(.minilayup-run)"
FIGURE_CONTROLS = ":is(input, select, textarea, [contenteditable])"
WAYS = ["Enter", "Tab", "Escape", "click", "button"]

READ_LAB = f"""lab => [...lab.querySelectorAll('{LAB_CONTROLS}')].map(control => {{
  const field = control.querySelector('.widget-readout, input, option:checked');
  if (field.type === 'checkbox') return String(field.checked);
  return field.localName === 'input' ? field.value : field.textContent;
}})"""
READ_FIGURE = """figure => ({
  line: figure.querySelector('.state input').value,
  fields: [...figure.querySelectorAll('form.controls :is(input, select)')].map(
    field => [field.name, field.value, field.nextElementSibling?.value ?? null]),
})"""
RUN_CODE = """async code => {
  const notebook = minilayupTest.panel.content;
  notebook.activeCellIndex = 1;
  notebook.activeCell.model.sharedModel.setSource(code);
  notebook.activeCell.inputHidden = true;
  await jupyterapp.commands.execute('notebook:run-cell');
}"""
BLOCK_KERNEL = """path => {
  const code = `while not pathlib.Path(${JSON.stringify(path)}).exists(): time.sleep(0.01)`;
  minilayupTest.panel.sessionContext.session.kernel.requestExecute({code});
}"""


def find_figure_cells() -> dict[str, str]:
    """Return the code of every lesson's cells that show something with controls, by lesson and cell ID."""
    classes = [value for value in vars(figures).values() if isinstance(value, type)]
    names = [kind.__name__ for kind in classes if issubclass(kind, (figures.Living, figures.TrainingLab))]
    creation = re.compile(rf"\b({'|'.join(names)})\(")
    return {
        f"{path.name[:2]}-{cell['id']}": source
        for path in sorted(NOTEBOOKS.glob("*.ipynb"))
        for cell in json.loads(path.read_bytes())["cells"]
        if cell["cell_type"] == "code" and creation.search(source := "".join(cell["source"]))
    }


CELLS = find_figure_cells() | {"instructor": INSTRUCTOR}


@pytest.fixture(scope="module")
def notebook(context: Any, lab: Lab) -> Iterator[Notebook]:
    """Open a notebook whose second cell takes the code of each case."""
    assert len(CELLS) > len(figures.LIVING) + 1, "The lessons' figures and widgets were not found."
    lab.write_notebook("values.ipynb", SETUP, "", "")
    with Notebook(context, lab, "values.ipynb") as opened:
        opened.page.emulate_media(reduced_motion="reduce")  # Skip the animations.
        opened.run()
        yield opened


def type_into(field: Any, text: str) -> None:
    field.select_text()
    field.page.keyboard.press("Delete")
    field.page.keyboard.type(text)


def leave(figure: Any, way: str, button: str) -> None:
    """Leave the focused control with a key, a click on the figure's text, or a click on one of its buttons."""
    if way in ("click", "button"):
        target = figure.locator(button if way == "button" else "[role=status]")
        target.evaluate("target => target.scrollIntoView({block: 'nearest'})")
        box = target.bounding_box()
        figure.page.mouse.click(box["x"] + 8, box["y"] + box["height"] / 2)
    else:
        figure.page.keyboard.press(way)


def list_entries(control: Any) -> list[tuple[str, str | None]]:
    """Return texts for a widget's control, each with what it must then show. None stands for its previous text."""
    if control.locator("input[type=number]").count():
        high = control.locator("input").get_attribute("max")
        return [("12", "12"), ("", None), ("fast", None), ("1000", high or "1000"), ("3", "3")]

    readout = control.locator(".widget-readout")
    stops = []
    for key in ("End", "Home", "ArrowRight"):
        control.get_by_role("slider").first.press(key)
        stops.append(readout.inner_text())
    high, low, second = stops
    if " – " in high:
        return [(low, low), ("fast", None), ("1:1000", second), ("", None), (high.replace(" – ", "-"), high)]
    between = f"{0.2 * float(low) + 0.8 * float(second):g}"
    entries = [("1000", high), ("fast", None), ("-1", low), (between.replace(".", ","), second), ("", None)]
    return [*entries, (high, high)]


class Widget:
    """A `TrainingLab` whose training reports its arguments."""

    def __init__(self, figure: Any) -> None:
        self.figure = figure
        self.status = figure.get_by_role("status")
        self.controls = figure.locator(LAB_CONTROLS).all()
        self._report = self.status.inner_text()

    def click_train(self) -> None:
        leave(self.figure, "button", ".minilayup-run")

    def compare(self, action: str) -> Iterator[str]:
        """Wait for the next run, and yield a message unless it got the values that the controls show."""
        self.status.filter(has_text="RuntimeError", has_not_text=self._report).wait_for()
        self.figure.locator(".minilayup-run:enabled").wait_for()
        self._report = self.status.inner_text()
        _, *values = json.loads(self._report.partition("RuntimeError: ")[2])
        used = [" – ".join(map(str, value)) if isinstance(value, list) else str(value) for value in values]
        shown = self.figure.evaluate(READ_LAB)
        if len(shown) != len(used) or not all(is_same(a.lower(), b.lower()) for a, b in zip(shown, used)):
            yield f"After {action}, the controls show {shown}, but the run used {used}."


def check_widget(notebook: Notebook, figure: Any) -> Iterator[str]:
    """Enter values into every control of a widget, and train after each. Yield the faults."""
    ways = itertools.cycle(WAYS)  # Each control gets every way.
    widget = Widget(figure)
    assert widget.controls
    for k, control in enumerate(widget.controls):
        name = control.locator("label").first.text_content()
        field = control.locator(".widget-readout, input[type=number]")
        choice = control.locator("select, input[type=checkbox]")
        assert field.count() + choice.count() == 1, f"The test cannot operate {control.get_attribute('class')}."
        entries = (
            list_entries(control) if field.count() else [(key, None) for key in ("End", "Home", "End", "Home", "End")]
        )
        for (text, expected), way in zip(entries, ways):
            before = figure.evaluate(READ_LAB)[k]
            if field.count():
                type_into(field, text)
            else:
                choice.press("Space" if choice.get_attribute("type") else text)
            leave(figure, way, ".minilayup-run")
            shown = figure.evaluate(READ_LAB)[k]
            action = f"{text!r} and {way} in {name}"
            if field.count() and not is_same(shown, expected or before):
                yield f"After {action}, it shows {shown!r} instead of {expected or before}."
            if way != "button":
                widget.click_train()
            yield from widget.compare(action)

    # A busy kernel leaves a slider's first change unanswered, so the page holds the second one back.
    notebook.wait_until_idle()
    for order in (["Home", "ArrowRight", "Train"], ["Train", "End", "ArrowLeft"]):
        release = notebook.lab.notebooks / "release"
        notebook.page.evaluate(BLOCK_KERNEL, str(release))
        for step in order:
            if step == "Train":
                widget.click_train()
            else:
                figure.get_by_role("slider").last.press(step)
        release.touch()
        yield from widget.compare(f"{order} with a busy kernel")
        release.unlink()


def compare_figure(figure: Any, action: str) -> Iterator[str]:
    """Yield a message for each control of a browser figure that differs from its State line."""
    found = figure.evaluate(READ_FIGURE)
    used = dict(re.findall(r"(\w+)='?((?<=')[^']*|[^ ]*)", found["line"]))
    for name, value, readout in found["fields"]:
        if value != used.get(name) or (
            readout and not math.isclose(float(re.match(r"[\d.]+", readout)[0]), float(value))
        ):
            yield f"After {action}, {name} is at {value} and shows {readout}, but the State line is {found['line']}."


def check_figure(figure: Any) -> Iterator[str]:
    """Change the prediction, every control and the State line of a browser figure. Yield the faults."""
    title = figure.get_attribute("aria-label")
    guess = figure.locator("form.bet input[type=range]")
    line = figure.locator(".state input")
    fields = figure.locator("form.controls :is(input[type=range], select)").all()
    assert fields
    assert figure.locator(FIGURE_CONTROLS).count() == len(fields) + 2, f"The test cannot operate all of {title!r}."

    for key, way in [("End", "Tab"), ("Home", "Escape"), ("ArrowRight", "click")]:
        guess.press(key)
        leave(figure, way, "form.bet button")
    guess.press("ArrowRight")
    shown = re.match(r"[\d.]+", figure.locator("form.bet output").inner_text())[0]
    leave(figure, "Enter", "form.bet button")
    if not line.input_value().endswith(f" predicted={float(shown):g}"):
        yield f"The prediction {shown} became {line.input_value()}."

    for field in fields:
        name = field.get_attribute("name")
        for key, way in zip(["End", "Home", "ArrowDown", "End", "ArrowUp"], WAYS):
            field.press(key)
            chosen = field.input_value()
            # Enter opens a menu, and the second one closes it.
            for _ in range(2 if way == "Enter" else 1):
                leave(figure, way, ".play")
            if field.input_value() != chosen:
                yield f"After {key} and {way}, {name} of {title!r} changed from {chosen} to {field.input_value()}."
            yield from compare_figure(figure, f"{key} and {way} in {name}")

    figure.locator("summary").press("Enter")
    start = f"{line.input_value().split()[0]} {fields[0].get_attribute('name')}="
    for value, way in zip(["1000", "", "0,5", "1.001", fields[0].input_value()], WAYS):
        line.fill(start + value)
        leave(figure, way, ".play")
        yield from compare_figure(figure, f"{start + value!r} and {way}")


@pytest.mark.ci_cases("02-figure", "04-*", "instructor")
@pytest.mark.parametrize("cell", CELLS)
def test_every_control_uses_the_value_that_it_shows(notebook: Notebook, cell: str) -> None:
    notebook.page.evaluate(RUN_CODE, CELLS[cell])
    notebook.wait_until_idle()
    assert notebook.find_tracebacks() == []
    assert notebook.figures or notebook.browser_figures

    faults = [fault for figure in notebook.figures for fault in check_widget(notebook, figure)]
    faults += [fault for figure in notebook.browser_figures for fault in check_figure(figure)]
    assert not faults, "\n".join(faults)
    assert notebook.console_errors == []
