"""Use of every control in a notebook's figures and widgets, as a student would, with the faults that this reveals."""

import math
import re
from collections.abc import Iterator
from typing import Any

from tests.course.browser.page import Notebook

RUN_OR_SKIP = ["runmenu:run", "notebook:move-cursor-down"]  # test_advance.py checks which of them is right.
SHORTCUTS = {"Shift+Enter": RUN_OR_SKIP, "Control+Enter": ["notebook:run-cell"]}
PLAIN_KEYS = {"b": ["notebook:insert-cell-below"]}
# A control that takes a value, or a figure with keys of its own, has a use for plain keys, until Escape is pressed.
TAKES_VALUE = """() => document.activeElement.matches('input, select, [role=slider], :read-write')
  || Boolean(document.activeElement.closest('.minilayup-living:has([role=application])'))"""
FIELDS = "form.controls :is(input, select)"
READ_FIELDS = """fields => fields.map(field => [field.name, field.value, field.nextElementSibling?.value ?? null])"""


def find_dead_shortcuts(notebook: Notebook, action: str) -> Iterator[str]:
    """Yield a message for each shortcut that JupyterLab does not get, with the focus where ``action`` has left it."""
    page = notebook.page
    notebook.wait_for_paint()  # The browser takes the focus from a hidden control when it draws the page.
    focused = page.evaluate_handle("document.activeElement")
    for key, expected in (PLAIN_KEYS | SHORTCUTS).items():
        focused.evaluate("element => element.focus({preventScroll: true})")
        if key in PLAIN_KEYS and page.evaluate(TAKES_VALUE):
            page.keyboard.press("Escape")
        commands = notebook.press(key)
        if len(commands) != 1 or commands[0] not in expected:
            yield f"After {action}, {key} executes {commands}."


def use_browser_figure(notebook: Notebook, figure: Any) -> Iterator[str]:
    """Click on every part of a figure that still asks for its prediction, and enter values. Yield the faults."""
    line = figure.locator(".state input")

    def check(action: str) -> Iterator[str]:
        yield from find_dead_shortcuts(notebook, action)
        used = dict(pair.groups() for pair in re.finditer(r"(\w+)='?((?<=')[^']*|[^ ]*)", line.input_value()))
        for name, value, readout in figure.locator(FIELDS).evaluate_all(READ_FIELDS):
            if value != used[name] or (readout and float(re.match(r"[\d.]+", readout)[0]) != float(value)):
                yield f"After {action}, {name} is at {value} and shows {readout}, but the figure uses {used[name]}."

    def click(target: Any, fraction: float = 0.5) -> Iterator[str]:
        action = f"a click on {target.evaluate('target => target.outerHTML.slice(0, 70)')}"
        target.evaluate("target => target.scrollIntoView({block: 'center'})")
        notebook.wait_for_paint()
        box = target.evaluate("target => target.getBoundingClientRect().toJSON()")
        notebook.page.mouse.click(box["x"] + fraction * box["width"], box["y"] + box["height"] / 2)
        yield from check(action)

    notebook.edit_first_cell()  # A click must also end edit mode.
    yield from click(figure.locator("form.bet input"), 0.3)
    prediction = figure.locator("form.bet input").input_value()
    yield from click(figure.locator("form.bet button"))
    if not line.input_value().endswith(f"predicted={prediction}"):
        yield f"The prediction {prediction} became {line.input_value()}."

    for field in figure.locator(FIELDS).all():
        if field.get_attribute("type") == "range":
            yield from click(field, 0.7)
        else:
            field.press("End")
            yield from check(f"a choice of {field.get_attribute('name')}")
    for selector in ("svg", "[data-on]", ".play", ".reset", "summary"):
        if figure.locator(selector).count():
            notebook.edit_first_cell()
            yield from click(figure.locator(selector).last)
    line.press("Enter")
    yield from check("an entry of the State line")


def use_widget(notebook: Notebook, figure: Any) -> Iterator[str]:
    """Click on every control of a `TrainingLab`, type into every readout and train. Yield the faults."""
    for control in figure.locator("[role=slider], .widget-readout, svg >> visible=true").all():
        notebook.edit_first_cell()
        control.click()
        yield from find_dead_shortcuts(notebook, f"a click on {control.get_attribute('aria-label')}")
    for menu in figure.get_by_role("combobox").all():
        menu.press("End")
        yield from find_dead_shortcuts(notebook, "a choice in a menu")

    for readout in figure.locator(".widget-readout").all():
        enter(notebook, readout, "2", "Enter")
        yield from find_dead_shortcuts(notebook, f"an entry for {readout.get_attribute('aria-label')}")
    enter(notebook, figure.get_by_role("textbox", name="Learning rate"), "0.031")  # The click on Train ends this entry.
    yield from train(notebook, figure)


def enter(notebook: Notebook, readout: Any, text: str, *keys: str) -> None:
    """Replace the text of a slider's readout, and then press the keys."""
    readout.click()
    for key in ("Control+a", "Delete", *text, *keys):
        notebook.page.keyboard.press(key)


def train(notebook: Notebook, figure: Any) -> Iterator[str]:
    """Click on Train, and yield a message unless the run has the settings that the controls show."""
    notebook.wait_until_idle()
    figure.get_by_role("button", name="Train").click()
    yield from find_dead_shortcuts(notebook, "a click on Train")
    notebook.wait_until_idle()
    shown = figure.locator(".widget-readout, option:checked").all_text_contents()
    status = figure.get_by_role("status").inner_text()
    used = [setting.partition(" ")[2] for setting in status.partition(":")[0].split(", ")]
    if len(shown) != len(used) or not all(map(is_same, shown, used)):
        yield f"The controls show {shown}, but the run was: {status}"


def is_same(shown: str, used: str) -> bool:
    """Return whether a readout, which has at least three significant digits, shows a value."""
    if all(re.fullmatch(r"[\d.]+", text) for text in (shown, used)):
        return math.isclose(float(shown), float(used), rel_tol=0.005)
    return shown == used
