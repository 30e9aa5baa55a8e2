"""Static Matplotlib charts that remain visible in saved, exported and untrusted notebooks."""

import base64
import html
import io
from collections.abc import Iterator
from contextlib import contextmanager

from matplotlib.figure import Figure as Canvas

from ..display.plotting import DRAW_LOCK, PIXELS_PER_INCH, get_pixel_width, use_style
from ..errors import ArgumentError

STYLE = {"axes.spines.top": False, "axes.spines.right": False, "legend.frameon": False}


@contextmanager
def open_canvas(height: float) -> Iterator[Canvas]:
    """Yield a figure for a `Chart`, as wide as a notebook's column and ``height`` inches high. Draw in the block."""
    with use_style(STYLE):
        yield Canvas(figsize=(7.2, height), layout="constrained")


def format_image(png: bytes, description: str, width: int) -> str:
    """Return an ``<img>`` element that embeds a PNG, with alt text and a width in CSS pixels."""
    source = f"data:image/png;base64,{base64.b64encode(png).decode()}"
    return f'<img src="{source}" alt="{html.escape(description)}" width="{width}">'


class Chart:
    """A Matplotlib figure, displayed as an image with alt text.

    Jupyter removes inline SVG from untrusted notebooks, but keeps images.

    Args:
        canvas: A `matplotlib.figure.Figure`. It is rendered at once, so later changes to it have no effect.
        description: What the chart shows, for readers who cannot see it.
        caption: Text to display below the chart.
    """

    def __init__(self, canvas: Canvas, description: str, caption: str = "") -> None:
        if not description.strip():
            raise ArgumentError("The chart's description is empty. Say in a sentence what the chart shows.")
        self.description = description
        self.caption = caption
        self._width = get_pixel_width(canvas)

        buffer = io.BytesIO()
        with DRAW_LOCK:  # Twice the CSS resolution, for high-resolution screens.
            canvas.savefig(buffer, format="png", dpi=2 * PIXELS_PER_INCH, facecolor="white")
        self.png = buffer.getvalue()

    def __repr__(self) -> str:
        return f"{self.description} {self.caption}".strip()

    def _repr_html_(self) -> str:
        image = format_image(self.png, self.description, self._width)
        return f"<p>{image}</p>" + (f"<p>{html.escape(self.caption)}</p>" if self.caption else "")

    def _repr_png_(self) -> bytes:
        return self.png  # For exports that cannot use HTML, such as PDF.
