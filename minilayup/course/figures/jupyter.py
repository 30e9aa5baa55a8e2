"""The script, styles and helper widgets that keep a `TrainingLab` accessible and in step with its page."""

import html
import json
from collections.abc import Callable, Collection
from typing import Any

lazy import ipywidgets as w

from .browser import to_function_body

# Every widget brings its own copy, because the reader may clear any other cell's output.
PAGE_SCRIPT = "\n".join(
    f"(() => {{{to_function_body(module)}}})().{function}();"
    for module, function in {
        "shortcuts": "shareKeys",
        "advance": "keepWorkOnAdvance",
        "widgets": "completeWidgets",
    }.items()
)

# Wrap labels and controls so that nothing is clipped in a narrow window or at 400% zoom.
WRAP = {"display": "flex", "flex_flow": "row wrap", "align_items": "center", "grid_gap": "0 1.5rem"}
NARROW_STYLE = """<style>
.minilayup-figure .widget-inline-hbox {
  flex-wrap: wrap; flex-shrink: 1; height: auto; max-width: calc(100% - 2 * var(--jp-widgets-margin));
}
.minilayup-figure .widget-label { white-space: normal; height: auto; }
.minilayup-figure .widget-inline-hbox > * { flex-basis: auto; max-width: 100%; min-width: 0; }
.minilayup-figure .widget-inline-hbox > .slider-container { min-width: 6em; }
.minilayup-figure .widget-html-content { overflow-wrap: anywhere; }
.minilayup-figure img { max-width: 100%; }
.minilayup-figure:focus { outline: none; }
.minilayup-run:disabled { pointer-events: none; } /* It would hide the click from JupyterLab. */
</style>"""


def prepare_control(control: Any) -> None:
    """Mark a control for ``widgets.js``, and make a slider show and report its exact value."""
    control.style.description_width = "9.5em"
    control.add_class("minilayup-control")
    control.add_class(_get_class(control))
    if control.has_trait("readout"):
        control.continuous_update = True  # Otherwise, only the mouse and the arrow keys inform the kernel.
    if getattr(control, "readout_format", None) == ".2f":
        control.readout_format = ".6"  # The default format would show 0.004 as 0.00.


def describe_scales(controls: Collection[Any]) -> Any:
    """Return a hidden widget that tells ``widgets.js`` each control's option labels and logarithmic base, if any."""
    hidden = w.HTML(layout={"display": "none"})

    def update(_: object = None) -> None:
        scales = {
            _get_class(control): {
                "labels": getattr(control, "_options_labels", None),
                "base": getattr(control, "base", None),
            }
            for control in controls
        }
        hidden.value = f'<span data-scales="{html.escape(json.dumps(scales))}"></span>'

    for control in controls:
        control.observe(update, ["_options_labels", "base"])
    update()
    return hidden


def _get_class(control: Any) -> str:
    return f"minilayup-control-{control.model_id}"


class PageSync:
    """A round trip to the page, after which the kernel has the values that the controls show.

    While the kernel has not handled one change of a control, the page holds the next ones back, but not a click. A
    click can therefore overtake a value. The page sends what it has held back before it answers a later message.

    Args:
        controls: The controls.
        on_synced: Function to call at the end of each round trip that `start` begins.
    """

    def __init__(self, controls: Collection[Any], on_synced: Callable[[], None]) -> None:
        self._controls = controls
        self._on_synced = on_synced
        self._states: list[dict[str, Any]] = []
        self._question = w.IntText()
        answer = w.IntText()
        w.jsdlink((self._question, "value"), (answer, "value"))  # The page copies the value.
        answer.observe(self._on_answer, "value")

    def start(self) -> None:
        """Ask the page for an answer."""
        self._states = self._read_states()
        self._question.value += 1

    def _on_answer(self, _: object) -> None:
        if self._read_states() == self._states:
            self._on_synced()
        else:
            self.start()  # The page may have held back another change behind the one that has just arrived.

    def _read_states(self) -> list[dict[str, Any]]:
        return [control.get_state() for control in self._controls]
