"""Figures that live in the browser: each is an ES module beside this file, which draws and moves it without a kernel.

In a notebook a figure is a piece of HTML with its module in it, so that it is alive again when the notebook is opened
the next day: Jupyter does not store the state of widgets unless it is told to.  `Living.widget` is the same figure as a
widget, whose State line Python can read.
"""

from __future__ import annotations

import html
import json
import re
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any, ClassVar
from uuid import uuid4

from ...experiments.theory import delay_border
from ...runtime.results.table import Table
from ..stored import stored

FOLDER = Path(__file__).parent
IMPORT = re.compile(r'^import (\{[^}]*\}|\w+) from "\./(\w+)\.js";$', re.MULTILINE)


@cache
def bundle(name: str) -> str:
    """``figures/<name>.js`` and what it imports as one text, which defines ``figure`` and ``show``.

    A notebook's output and a widget take one text each, not files that import each other.
    """
    order: list[str] = []

    def visit(module: str) -> None:
        if module not in order:
            for _, needed in IMPORT.findall(_text(module)):
                visit(needed)
            order.append(module)

    visit("page")
    visit(name)
    parts = [f"const {module}Module = (() => {{\n{_closed(module)}}})();" for module in order]
    return "\n".join(
        [*parts, f"const figure = {name}Module.figure, {{ show }} = pageModule, {{ still }} = livingModule;"]
    )


def _text(module: str) -> str:
    return (FOLDER / f"{module}.js").read_text(encoding="utf-8")


def plain(module: str) -> str:
    """A module that imports nothing, as lines of a script that is no module."""
    return re.sub(r"^export ", "", _text(module), flags=re.MULTILINE)


def _closed(module: str) -> str:
    """A module's text as the body of a function that returns what the module exports."""
    text = IMPORT.sub(r"const \1 = \2Module;", _text(module))
    names = re.findall(r"^export (?:const|function) (\w+)", text, re.MULTILINE)
    text = re.sub(r"^export default ", "const figure = ", text, flags=re.MULTILINE)
    if "const figure = " in text:
        names.append("figure")
    return re.sub(r"^export ", "", text, flags=re.MULTILINE) + f"return {{ {', '.join(names)} }};\n"


class Living:
    """A figure that is drawn in the browser.

    Args:
        state: a State line, copied from such a figure, to begin with.
        data: what the figure is made from, if it needs anything; numbers, texts, lists and dicts.
    """

    module: ClassVar[str]

    def __init__(self, state: str = "", data: Any = None) -> None:
        self.state, self.data = state, data

    def page(self) -> str:
        """The figure as a piece of an HTML page, which needs nothing else."""
        place = f"minilayup-{uuid4().hex}"
        given = json.dumps({"state": self.state, "data": self.data}).replace("<", "\\u003c")
        # the last of them: JupyterLab may show one output twice
        script = f"{bundle(self.module)}\nshow(figure, [...document.querySelectorAll('#{place}')].at(-1), {given});"
        return (
            f'<div id="{place}" class="minilayup-living">{html.escape(type(self).__doc__ or "")}</div>\n'
            f'<script type="module">\n{script}\n</script>'
        )

    def _repr_html_(self) -> str:
        return self.page()

    def widget(self) -> Any:
        """The figure as an ipywidget: its ``state`` is the State line, as the reader moves it."""
        import anywidget
        import traitlets

        class Widget(anywidget.AnyWidget):
            _esm = f"""{bundle(self.module)}
export default {{ render({{ model, el }}) {{
  const changed = (line) => {{ model.set("state", line); model.save_changes(); }};
  return show(figure, el, {{ state: model.get("state"), data: model.get("data"), changed }});
}} }};"""
            state = traitlets.Unicode(self.state).tag(sync=True)
            data = traitlets.Any(self.data).tag(sync=True)

        return Widget()


class Race(Living):
    """Lesson 00: four workers run laps, one is slow; one team waits at the gate, the other does not."""

    module = "race"


class Lanes(Living):
    """Lesson 02: workers that wait for each other after each batch, a lane each."""

    module = "lanes"


class DelayMap(Living):
    """Lesson 04: a ball rolls on slopes that are some updates old; a map keeps with which learning rates it settles.

    Args:
        own: points of your own, (workers, critical learning rate over one worker's) each.
    """

    module = "delay_map"

    def __init__(self, state: str = "", own: Sequence[tuple[int, float]] = ()) -> None:
        rows = stored("lesson04")["critical"].values()
        network = [[row["workers"], row["relative"]] for row in rows]
        super().__init__(state, {"network": network, "own": [list(dot) for dot in own]})

    def table(self) -> Table:
        """The border on the map, and each network's critical learning rate, scaled as there."""
        measured = {workers - 1: f"{2 * share:.3f}" for workers, share in [*self.data["network"], *self.data["own"]]}
        rows = [[str(tau), f"{delay_border(tau):.3f}", measured.get(tau, "")] for tau in range(16)]
        return Table("The border, by how late a slope is", ["updates late", "learning rate × λ", "a network's"], rows)


class Ink(Living):
    """Lesson 08: eight drops, one of them blue; workers send, neighbours mix, and the ink stays or gets lost."""

    module = "ink"


class Vote(Living):
    """Lesson 09: four workers take steps at their own pace and gossip; whose steps are in the mean model?"""

    module = "vote"


class WriteAtOnce(Living):
    """Lesson 05: two Hogwild! threads write each layer at once, or all layers after the pass."""

    module = "write_at_once"


class Pool(Living):
    """Lesson 06: batches wait between forward and backward threads; a marble feels it."""

    module = "pool"


class Machine(Living):
    """Lesson 07: the same threads, divided into forward and backward ones or each doing both passes."""

    module = "machine"


class Locks(Living):
    """Lesson 12: a network in four blocks, each on a core of its own; locks make them wait, and can be opened."""

    module = "locks"

    def __init__(self, state: str = "") -> None:
        known = stored("lesson12")  # `schedules` says what the schedules are
        super().__init__(state, {"schedules": known["schedules"], "measured": known["methods"]})
