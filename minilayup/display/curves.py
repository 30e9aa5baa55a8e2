"""The plot of several methods' learning curves, which shows where each run reached a target score."""

import math
from collections.abc import Mapping, Sequence
from statistics import geometric_mean
from typing import Any

import matplotlib
import numpy as np
from matplotlib.axes import Axes
from matplotlib.patches import Rectangle
from matplotlib.ticker import LogLocator, MaxNLocator, NullFormatter

from .plotting import get_line_style

Curve = tuple[Any, Any, Any, Any]  # The positions, and the mean, minimum and maximum score at each.

EARLY = 1 / 3  # A crossing before this fraction of the longest run makes the horizontal axis logarithmic.
APPROACH = 2 / 3  # The view of a curve starts at this fraction of its first crossing.
ROW_HEIGHT = 0.05  # Of one method's crossings, as a fraction of the axes.
MAX_ROWS_HEIGHT = 0.5
ROWS_LABEL = "Target first reached, by run and mean (|)"


def draw_curves(
    axes: Axes,
    curves: Mapping[str, Curve],
    names: Sequence[str],
    crossings: Mapping[str, Sequence[float]],
    target: float | None,
    is_accuracy: bool,
) -> None:
    """Draw each method's mean curve and range, the target, and each run's crossing of the target.

    Args:
        axes: Where to draw.
        curves: The curve of each method that has one.
        names: All methods, in the order of their line styles.
        crossings: Where each run of a method first reached the target, or infinity if it did not.
        target: The target score, if there is one.
        is_accuracy: Whether higher scores are better.
    """
    styles = {name: get_line_style(index) for index, name in enumerate(names)}
    for name, (positions, mean, low, high) in curves.items():
        label = name if math.isfinite(mean[-1]) else f"{name} (ends at {mean[-1]})"  # Such points are not drawn.
        axes.plot(positions, mean, **styles[name], markersize=4, markevery=[-1], label=label)
        axes.fill_between(positions, low, high, color=styles[name]["color"], alpha=0.12, linewidth=0)
    legend = axes.legend()
    if target is None:
        return

    ink = matplotlib.rcParams["text.color"]
    axes.axhline(target, color=ink, linewidth=0.6)
    reached = {name: [position for position in runs if position < math.inf] for name, runs in crossings.items()}
    reached = {name: positions for name, positions in reached.items() if positions}
    if not reached:
        return

    _fit_horizontal_axis(axes, first=min(map(min, reached.values())), last=max(map(max, reached.values())))
    rows_height = min(MAX_ROWS_HEIGHT, ROW_HEIGHT * (len(reached) + 2))
    _fit_vertical_axis(axes, _find_score_range(curves, reached, target), rows_height, is_accuracy)

    # The rows lie beyond the best scores, where no curve passes. A method with a missed run has no mean.
    top = 1 if is_accuracy else rows_height
    legend.set_bbox_to_anchor((0, 0 if is_accuracy else rows_height, 1, 1 - rows_height))
    row_height = rows_height / (len(reached) + 2)
    axes.add_artist(Rectangle((0, top), 1, -rows_height, transform=axes.transAxes, color="gray", alpha=0.12, lw=0))
    axes.text(0.01, top - 0.01, ROWS_LABEL, va="top", size="small", transform=axes.transAxes)
    means = {name: geometric_mean(runs) for name, runs in crossings.items() if math.inf not in runs}
    row_style: dict[str, Any] = {"linestyle": "", "transform": axes.get_xaxis_transform(), "scalex": False}
    for row, name in enumerate(sorted(reached, key=lambda name: means.get(name, math.inf))):
        height = top - row_height * (row + 2)
        axes.plot(reached[name], [height] * len(reached[name]), **styles[name] | row_style, markersize=4, alpha=0.7)
        if name in means:
            axes.plot(means[name], height, **row_style, marker="|", markersize=10, markeredgewidth=1.5, color=ink)
        _name_row(axes, name, reached[name], height)


def _name_row(axes: Axes, name: str, positions: Sequence[float], height: float) -> None:
    """Write a method's name beside its crossings, on the side that has more room."""
    to_fraction = axes.transScale + axes.transLimits
    (start, _), (end, _) = to_fraction.transform([(min(positions), 0), (max(positions), 0)])
    x, offset, alignment = (start, -6, "right") if start > 1 - end else (end, 6, "left")
    style: dict[str, Any] = {"ha": alignment, "va": "center", "size": "small", "parse_math": False}
    axes.annotate(name, (x, height), (offset, 0), "axes fraction", "offset points", **style)


def _fit_horizontal_axis(axes: Axes, first: float, last: float) -> None:
    """Spread out the crossings if the ``first`` of them is early, and keep the ``last`` and the curves in view."""
    axes.update_datalim([(last, 0)], updatey=False)  # A run that stops at the target can outlast the curves.
    axes.autoscale_view(scaley=False)
    end = axes.dataLim.x1
    if not 0 < first < EARLY * end:
        return
    axes.set_xscale("log")
    axes.set_xlim(APPROACH * first, end * 1.1)
    axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5) if end < 30 * first else (1,)))
    axes.xaxis.set_major_formatter("{x:,g}")
    axes.xaxis.set_minor_formatter(NullFormatter())


def _find_score_range(
    curves: Mapping[str, Curve], reached: Mapping[str, Sequence[float]], target: float
) -> tuple[float, float]:
    """Return the range of scores that covers each method's approach to the target, and all of its later scores."""
    scores = [target]
    for name, (positions, mean, low, high) in curves.items():
        first = min([*reached.get(name, []), positions[-1]])
        scores += [np.interp(APPROACH * first, positions, mean), *low[positions >= first], *high[positions >= first]]
    finite = [score for score in scores if math.isfinite(score)]
    margin = 0.04 * (max(finite) - min(finite) or 1)
    return min(finite) - margin, max(finite) + margin


def _fit_vertical_axis(axes: Axes, scores: tuple[float, float], rows_height: float, is_accuracy: bool) -> None:
    """Show a range of scores, and leave room for the rows. That room has no ticks, because the rows are not scores."""
    bottom, top = scores
    ticks = MaxNLocator(6, steps=[1, 2, 5, 10]).tick_values(bottom, top)
    axes.set_yticks([tick for tick in ticks if bottom <= tick <= top])
    room = (top - bottom) * rows_height / (1 - rows_height)
    axes.set_ylim((bottom, top + room) if is_accuracy else (bottom - room, top))
