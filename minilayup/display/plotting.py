"""Matplotlib plots as accessible inline SVG: colors for light and dark themes, real text and a screen reader label."""

import base64
import html
import io
import re
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import matplotlib
from matplotlib.axes import Axes
from matplotlib.collections import PolyCollection
from matplotlib.figure import Figure as Canvas
from matplotlib.lines import Line2D

from ..host.process_state import is_in_kernel

Spans = Iterable[tuple[float, float, float]]  # The (row, start, end) of each bar of a timeline.

# The Okabe-Ito colors with at least 3:1 contrast on both theme backgrounds. Its yellow, orange and sky blue fail on
# white. Each color has its own marker, dash and hatch, so that no series is identified by color alone.
COLORS = ["#0072B2", "#D55E00", "#009E73", "#CC79A7", "#7F7F7F"]
MARKERS = ["o", "s", "^", "D", "v"]
DASHES: list[Any] = ["-", "--", "-.", ":", (0, (5, 1))]
STYLES = list(zip(COLORS, MARKERS, DASHES))

# Matplotlib's settings are global, and a live figure draws from a background thread.
DRAW_LOCK = threading.RLock()

PIXELS_PER_INCH = 96  # In CSS.
BACKGROUND = "#ffffff"  # Of images that cannot follow the page's theme.

# Jupyter's sanitizer removes SVG tags from untrusted notebooks, but keeps their text and all HTML tags. A browser never
# draws the image in <desc>, and ignores the style of <a> in SVG. Once sanitized, the image appears and the text hides.
SANITIZER_FALLBACK = (
    '<desc><img src="data:image/svg+xml;base64,{image}" alt="{label}" width="{width}"/></desc>'
    '<a inert="" style="display:block;height:0px;overflow:hidden;color:inherit">{content}</a></svg>'
)

INK = "#123456"  # Placeholder for the page's text color. `render` replaces it with currentColor.
STYLE: dict[Any, Any] = {
    "svg.fonttype": "none",  # Keep text as text instead of converting it to paths.
    "svg.hashsalt": "minilayup",  # Make the output reproducible.
    "font.size": 10.0,
    "text.color": INK,
    "axes.labelcolor": INK,
    "axes.edgecolor": INK,
    "axes.titlelocation": "left",
    "axes.titlesize": 10.0,
    "axes.titleweight": "bold",
    "axes.titley": 1.0,  # Automatic title placement takes a sixth of the drawing time.
    "axes.spines.top": False,
    "axes.spines.right": False,
    "xtick.color": INK,
    "ytick.color": INK,
    "legend.frameon": False,
    "figure.facecolor": "none",
    "axes.facecolor": "none",
    "hatch.linewidth": 0.8,
}


@contextmanager
def use_style(style: dict[Any, Any] = STYLE) -> Iterator[None]:
    """Apply Matplotlib settings within a block, during which no other thread draws."""
    with DRAW_LOCK, matplotlib.rc_context(style):
        yield


def canvas(width: float = 7.2, height: float = 3.6) -> Canvas:
    """Create an empty figure, sized in inches. The default width fills a notebook column with 13-pixel text."""
    return Canvas(figsize=(width, height))


def render(figure: Canvas, label: str, prefix: str = "m") -> str:
    """Render a figure like `render_svg`. In a Jupyter kernel, embed an image that untrusted notebooks show instead."""
    svg = render_svg(figure, label, prefix)
    if not is_in_kernel():
        return svg

    opening_tag, _, content = svg.partition(">")
    fallback = SANITIZER_FALLBACK.format(
        image=base64.b64encode(to_standalone(svg).encode()).decode(),
        label=html.escape(label),
        width=get_pixel_width(figure),
        content=content.rpartition("</svg>")[0],
    )
    return f"{opening_tag}>{fallback}\n"


def render_png(figure: Canvas) -> bytes:
    """Render a figure as a PNG with a white background, with one pixel per CSS pixel."""
    buffer = io.BytesIO()
    with use_style():
        figure.savefig(buffer, format="png", dpi=PIXELS_PER_INCH, facecolor=BACKGROUND)
    return buffer.getvalue()


def get_pixel_width(figure: Canvas) -> int:
    """Return a figure's width in CSS pixels."""
    return round(figure.get_figwidth() * PIXELS_PER_INCH)


def render_svg(figure: Canvas, label: str, prefix: str = "m") -> str:
    """Render a figure as inline SVG that inherits the page's text color.

    Args:
        figure: The Matplotlib figure.
        label: Description for screen readers.
        prefix: Prefix for all element IDs, so that the clip paths of two plots on one page do not collide.
    """
    buffer = io.StringIO()
    with use_style():
        figure.savefig(buffer, format="svg", metadata={"Date": None, "Creator": None})
    text = buffer.getvalue()

    svg = re.sub(r"<metadata>.*?</metadata>", "", text[text.index("<svg") :], flags=re.DOTALL)
    svg = re.sub(r'(\bid="|url\(#|href="#)', rf"\1{prefix}-", svg)
    svg = svg.replace(INK, "currentColor")

    # Replace the fixed size with CSS, so that the plot shrinks on narrow pages.
    svg = re.sub(r'(<svg [^>]*?)width="[\d.]+pt" height="[\d.]+pt"', r"\1", svg, count=1)
    style = f"display:block;width:100%;max-width:{get_pixel_width(figure)}px;height:auto"
    return svg.replace("<svg ", f'<svg role="img" aria-label="{html.escape(label)}" style="{style}" ', 1)


def to_standalone(svg: str) -> str:
    """Convert the output of `render` to a standalone SVG with dark text on white, legible on any background."""
    view_box = re.search(r'viewBox="([\d. ]+)"', svg)
    if view_box is None:
        raise ValueError("The SVG has no viewBox attribute. Pass the output of plotting.render().")

    _, _, width, height = view_box[1].split()
    background = f'<rect width="{width}" height="{height}" fill="{BACKGROUND}"/>'
    svg = svg.replace("currentColor", "#1b1b1b")
    content_start = svg.index(">") + 1
    return svg[:content_start] + background + svg[content_start:] + "\n"


def get_line_style(k: int) -> dict[str, Any]:
    """Return the color, marker and dash pattern of the ``k``-th line. When the colors repeat, the patterns shift."""
    cycle, index = divmod(k, len(COLORS))
    return {"color": COLORS[index], "marker": MARKERS[index], "linestyle": DASHES[(index + cycle) % len(DASHES)]}


def draw_curve(axes: Axes, k: int, xs: Sequence[float], ys: Sequence[float], **options: Any) -> Line2D:
    """Plot a curve in the ``k``-th line style. The ``options`` of `Axes.plot` override it."""
    return axes.plot(xs, ys, **{**get_line_style(k), "markersize": 5, **options})[0]


def draw_spans(axes: Axes, spans: Spans, height: float, **style: Any) -> PolyCollection:
    """Draw the bars of a timeline as one artist, which is fast even for thousands. The caller sets the axis limits."""
    rectangles = []
    for row, start, end in spans:
        bottom = row - height / 2
        top = row + height / 2
        rectangles.append([(start, bottom), (start, top), (end, top), (end, bottom)])
    bars = PolyCollection(rectangles, **style)
    axes.add_collection(bars, autolim=False)
    return bars
