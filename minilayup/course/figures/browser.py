"""Browser figures: ES modules in this directory that draw and animate themselves without a kernel.

A notebook displays such a figure as HTML with its script embedded. It therefore still works when the notebook is
reopened, unlike a widget, whose state Jupyter does not save by default. Where scripts cannot run, the HTML shows a
preview image. ``living.js`` documents the interface that a figure's module implements, and `bundle` documents the
import and export syntax it may use.
"""

import json
import re
from functools import cache
from pathlib import Path
from typing import Any, ClassVar
from uuid import uuid4

from ...errors import ArgumentError
from ..bundled import shipped_notebooks
from .saved import StaticOutput

FOLDER = Path(__file__).parent
IMPORT = re.compile(r'^import (\{[^}]*\}|\w+) from "\./(\w+)\.js";$', re.MULTILINE)

# The name of each module's preview image in notebooks/figures/, which `make figures` renders.
PREVIEWS = {
    "race": "00_start_here",
    "step_profile": "01_sync_sgd",
    "lanes": "02_data_parallel",
    "interleaving": "03_threads",
    "delay_map": "04_hogwild",
    "write_at_once": "05_layerwise_updates",
    "pool": "06_decoupled",
    "machine": "07_pd_asgd",
    "ink": "08_gossip",
    "layup_timeline": "09_layup",
    "vote": "09_fairness",
    "gpu_sharing": "10_gpu_lab",
    "traffic_tradeoff": "11_language_model",
    "locks": "12_locks",
    "stationary": "13_theory",
    "claim_sweep": "99_capstone",
}
PREVIEW_WIDTH = 820
PREVIEW_NOTE = "This is a static preview. The interactive figure needs JavaScript; in a notebook, run the cell."


@cache
def bundle(name: str) -> str:
    """Combine ``<name>.js``, ``page.js`` and their imports into one script.

    A notebook output accepts a single script, not files that import each other. The bundler uses regular
    expressions and supports only these forms, each at the start of a line::

        import { a, b } from "./module.js";
        export const name = ...
        export function name(...
        export default ...

    An import needs the double quotes and must end its line with the semicolon. Module names must be identifiers, and
    imports must not form a cycle. ``export const`` exports only the first name it declares. The default export is
    bound to ``figure``, so a module must not declare a constant of that name.

    ``as``, ``*``, ``export { ... }`` and exports with ``let``, ``class``, ``async`` or ``function*`` are not supported.
    ``import name from "./module.js";`` binds an object with all exports, not the default export.

    Returns:
        A script that defines ``figure``, ``show``, ``still`` and, for each module, ``<module>Module`` with its exports.
    """
    order: list[str] = []

    def visit(module: str) -> None:
        if module not in order:
            for _, dependency in IMPORT.findall(_read_source(module)):
                visit(dependency)
            order.append(module)

    visit("page")
    visit(name)
    parts = [f"const {module}Module = (() => {{\n{to_function_body(module)}}})();" for module in order]
    return "\n".join(
        [*parts, f"const figure = {name}Module.figure, {{ show }} = pageModule, {{ still }} = livingModule;"]
    )


def _read_source(module: str) -> str:
    return (FOLDER / f"{module}.js").read_text(encoding="utf-8")


def to_function_body(module: str) -> str:
    """Convert an ES module into the body of a function that returns the module's exports."""
    text = IMPORT.sub(r"const \1 = \2Module;", _read_source(module))
    names = re.findall(r"^export (?:const|function) (\w+)", text, re.MULTILINE)
    text = re.sub(r"^export default ", "const figure = ", text, flags=re.MULTILINE)
    if "const figure = " in text:
        names.append("figure")
    return re.sub(r"^export ", "", text, flags=re.MULTILINE) + f"return {{ {', '.join(names)} }};\n"


def _read_preview(module: str) -> bytes | None:
    """Return the PNG preview of a figure's module, or None if there is none."""
    try:
        return (shipped_notebooks() / "figures" / f"{PREVIEWS[module]}.png").read_bytes()
    except KeyError, OSError, ArgumentError:
        return None


class Living:
    """Base class for figures that JavaScript draws in the browser.

    Args:
        state: The initial control values, as the line of text under "Share these settings" in the same figure.
        data: JSON-serializable input for the figure's model, if it needs any.

    Attributes:
        module: Name of the figure's JavaScript file, without ``.js``.
        placeholder: The preview image's alt text, which replaces a missing image. Defaults to the first line of the
            class docstring.
    """

    module: ClassVar[str]
    placeholder: ClassVar[str]

    def __init__(self, state: str = "", data: Any = None) -> None:
        self.state = state
        self.data = data

    def __repr__(self) -> str:
        return self.snapshot().description

    def snapshot(self) -> StaticOutput:
        """Return the preview, which ignores `state` and does not reveal the prediction's answer."""
        summary = (type(self).__doc__ or type(self).__name__).partition("\n")[0]
        return StaticOutput(_read_preview(self.module), vars(type(self)).get("placeholder", summary), PREVIEW_WIDTH)

    def page(self) -> str:
        """Return the figure as a self-contained HTML fragment."""
        element_id = f"minilayup-{uuid4().hex}"
        options = json.dumps({"state": self.state, "data": self.data}).replace("<", "\\u003c")

        # JupyterLab may display one output twice. Each script takes an element to which `show` has given no role yet.
        element = f"document.querySelector('#{element_id}:not([role])')"
        script = f"{bundle(self.module)}\nshow(figure, {element}, {options});"
        return (
            f'<div id="{element_id}" class="minilayup-living">{self.snapshot().to_html(PREVIEW_NOTE)}</div>\n'
            f'<script type="module">\n{script}\n</script>'
        )

    def _repr_html_(self) -> str:
        return self.page()

    def _repr_png_(self) -> bytes | None:
        return _read_preview(self.module)  # For exports without HTML, such as PDF.


class Race(Living):
    """The browser figure of lesson 00: synchronous and asynchronous workers with one straggler."""

    placeholder = "Lesson 00: synchronous and asynchronous training with four workers, one of which is a straggler."
    module = "race"


class Lanes(Living):
    """The browser figure of lesson 02: a timeline of workers that wait at a barrier after each batch."""

    placeholder = "Lesson 02: a timeline of data-parallel workers that wait at a barrier after each batch."
    module = "lanes"


class Ink(Living):
    """The browser figure of lesson 08: gossip among eight workers, and whether the exchange rule conserves the mean."""

    placeholder = "Lesson 08: eight workers mix their values by gossiping with their neighbors."
    module = "ink"


class Vote(Living):
    """The browser figure of lesson 09: each worker's contribution to the averaged model when one is a straggler."""

    placeholder = "Lesson 09: the contribution of each of four gossiping workers to the averaged model."
    module = "vote"


class WriteAtOnce(Living):
    """The browser figure of lesson 05: the staleness of layer-wise and whole-model updates in Hogwild!."""

    placeholder = "Lesson 05: two Hogwild! threads train a shared network, with the staleness of each layer."
    module = "write_at_once"


class Pool(Living):
    """The browser figure of lesson 06: how the queue between forward and backward threads affects staleness."""

    placeholder = "Lesson 06: batches wait in a queue between the forward and backward threads."
    module = "pool"


class Machine(Living):
    """The browser figure of lesson 07: PD-ASGD and Hogwild! with the same number of threads."""

    placeholder = "Lesson 07: PD-ASGD and Hogwild! with the same number of threads."
    module = "machine"
