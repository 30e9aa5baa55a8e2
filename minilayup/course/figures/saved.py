"""Display of widgets with an image that replaces them in saved, untrusted and exported notebooks.

Jupyter does not save widget state by default. In a trusted notebook, JupyterLab nevertheless prefers an output's widget
to its other representations and shows "Error displaying widget". The image is therefore an output of its own, whose
style sheet shows either the working widget or the image. The image also replaces a widget whose kernel has ended. An
untrusted notebook gets neither widget nor style sheet.

A kernel can update an output only in the page that ran its cell. In a reopened page, the widget would move on while the
notebook saves the old image, so the image replaces the widget there too. To tell the pages apart, each new view of the
widget gives it a class that hides it under the current style sheet, and sends a style sheet that ignores this class.
"""

import atexit
import base64
import html
import threading
from typing import Any, NamedTuple

from matplotlib.figure import Figure as Canvas
lazy from IPython.display import display

from ...display.plotting import get_pixel_width, render_png
from ..chart import format_image

WIDGET_TYPE = "application/vnd.jupyter.widget-view+json"
WIDGET_NOTE = "This is a static image. Run the cell to use its controls."

STYLE = """<style>
:root:has(.{name}:not(.jupyter-widgets-disconnected, .{outdated})) .{name}-snapshot,
.{name}:is(.jupyter-widgets-disconnected, .{outdated}),
.jp-OutputArea-child:has(+ * .{name}-snapshot):not(:has(.{name})) {{ display: none; }}
</style>"""


class StaticOutput(NamedTuple):
    """A static view of an interactive output.

    Attributes:
        png: The image, or None to show only the description.
        description: The image's alt text.
        width: The image's width in CSS pixels.
    """

    png: bytes | None
    description: str
    width: int

    def to_html(self, note: str) -> str:
        """Return the image followed by a note, as HTML that Jupyter's sanitizer keeps."""
        if self.png is None:
            return f"<p>{html.escape(self.description)}</p>"
        return f"{format_image(self.png, self.description, self.width)}<p>{html.escape(note)}</p>"


def take_snapshot(canvas: Canvas, description: str) -> StaticOutput:
    """Render a Matplotlib figure as a `StaticOutput`."""
    return StaticOutput(render_png(canvas), description, get_pixel_width(canvas))


class SavedDisplay:
    """The outputs of a widget and its snapshot. Creating an instance displays them in the current cell.

    Args:
        widget: An ipywidgets widget.
        script: JavaScript to run next to the widget. It runs again after each `update`.
    """

    def __init__(self, widget: Any, script: str) -> None:
        self._name = f"minilayup-widget-{widget.model_id}"
        self._script = f"<script>{{\n{script}\n}}</script>"
        widget.add_class(self._name)
        widget._view_count = 0  # ipywidgets counts views only if this is a number.
        atexit.register(widget.close)  # JupyterLab marks widgets as disconnected after a restart, but not a shutdown.

        # The empty representations keep exports from printing "VBox(children=...".
        view = {"version_major": 2, "version_minor": 0, "model_id": widget.model_id}
        display({WIDGET_TYPE: view, "text/html": "", "text/plain": ""}, raw=True)
        self._widget = widget
        self._version = 0  # Of the style sheet.
        self._snapshot = StaticOutput(None, "Run the cell to display this interactive figure.", width=0)
        self._lock = threading.Lock()  # A kernel may handle a widget's messages while it runs a cell.
        self._handle = display(self._create_bundle(), raw=True, display_id=True)
        widget.observe(self._on_view, "_view_count")

    def update(self, snapshot: StaticOutput) -> None:
        """Replace the snapshot that the notebook saves."""
        with self._lock:
            self._snapshot = snapshot
            self._handle.update(self._create_bundle(), raw=True)

    def _on_view(self, _: object) -> None:
        with self._lock:
            outdated = self._outdated_class
            self._version += 1
            self._handle.update(self._create_bundle(), raw=True)
            self._widget.add_class(outdated)

    @property
    def _outdated_class(self) -> str:
        return f"{self._name}-after-{self._version}"

    def _create_bundle(self) -> dict[str, str]:
        snapshot = self._snapshot
        content = f'<div class="{self._name}-snapshot">{snapshot.to_html(WIDGET_NOTE)}</div>'
        bundle = {
            "text/html": STYLE.format(name=self._name, outdated=self._outdated_class) + content + self._script,
            "text/plain": snapshot.description,
        }
        if snapshot.png is not None:
            bundle["image/png"] = base64.b64encode(snapshot.png).decode()  # For exports without HTML, such as PDF.
        return bundle
