"""Use of every control in a notebook's figures and widgets, as a student would, with the faults that this reveals."""

import math
import re
from collections.abc import Iterator
from typing import Any

from tests.course.browser.page import Notebook

SHORTCUTS = {"Shift+Enter": "runmenu:run", "Control+Enter": "notebook:run-cell"}
PLAIN_KEYS = {"b": "notebook:insert-cell-below"}
# A control that takes a value has its own use for plain keys, until Escape is pressed.
TAKES_VALUE = "() => document.activeElement.matches('input, select, [role=slider], [role=application], :read-write')"
FIELDS = "form.controls :is(input, select)"
READ_FIELDS = """fields => fields.map(field => [field.name, field.value, field.nextElementSibling?.value ?? null])"""


def find_dead_shortcuts(notebook: Notebook, action: str) -> Iterator[str]:
    """Yield a message for each shortcut that JupyterLab does not get, with the focus where ``action`` has left it."""
    page = notebook.page
    notebook.wait_for_paint()  # The browser takes the focus from a hidden control when it draws the page.
    focused = page.evaluate_handle("document.activeElement")
    for key, command in (PLAIN_KEYS | SHORTCUTS).items():
        focused.evaluate("element => element.focus({preventScroll: true})")
        if key in PLAIN_KEYS and page.evaluate(TAKES_VALUE):
            page.keyboard.press("Escape")
        if (commands := notebook.press(key)) != [command]:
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

    # The State line must reject a value that a slider cannot take, or else the slider must show it.
    name = line.input_value().split()[0]
    for slider in figure.locator("form.controls input").all()[:1]:
        low, high, step = (float(slider.get_attribute(key)) for key in ("min", "max", "step"))
        for value in (high, low + step / 2, high + step):
            valid = line.input_value()
            entry = f"{name} {slider.get_attribute('name')}={value:g}"
            line.fill(entry)
            line.press("Enter")
            if "is invalid" in figure.locator(".words").inner_text():
                line.fill(valid)
            elif float(slider.input_value()) != value:
                yield f"The State line accepts {entry}, but the slider is at {slider.input_value()}."
            yield from check(f"entering {entry}")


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
        name = readout.get_attribute("aria-label")
        slider = readout.locator("..").get_by_role("slider")
        slider.press("End")
        high = readout.inner_text()
        slider.press("Home")
        low = readout.inner_text()
        slider.press("ArrowRight")
        second = readout.inner_text()
        between = f"{0.9 * float(low) + 0.1 * float(second):g}"
        entries = [("1000", high), ("-1", low), (second, second)]
        entries += [("fast", second), ("", second), (between, low), (second, second)]
        for text, expected in entries:
            enter(notebook, readout, text, "Enter")
            if readout.inner_text() != expected:
                yield f"After entering {text!r}, {name} shows {readout.inner_text()!r} instead of {expected}."
        yield from find_dead_shortcuts(notebook, f"an entry for {name}")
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
