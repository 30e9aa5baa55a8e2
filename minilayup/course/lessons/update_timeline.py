"""The timeline of one training step, layer by layer, for lesson 05 and its exercise 05.3.

A forward pass takes 1 s and a backward pass ``beta`` s, both split equally among the layers. Thread 2 starts its step
``offset`` percent of a step after thread 1.
"""

from typing import Any, NamedTuple

import numpy as np

from ...display.plotting import COLORS
from ...errors import number, positive_int
from ..chart import Chart, open_canvas

EPSILON = 1e-9  # A read at the same instant as an update sees the update.


class LayerTimes(NamedTuple):
    """The events of one layer, in seconds from the start of thread 1's step.

    Attributes:
        read: Thread 1's forward pass reads the layer.
        ready: Thread 1's gradient is ready.
        other_read: Thread 2's forward pass reads the layer.
        is_fresher: Whether thread 2 sees a layer-wise update but would miss a whole-model update.
    """

    read: float
    ready: float
    other_read: float
    is_fresher: bool


def compute_timeline(offset: float, beta: float, layers: int) -> list[LayerTimes]:
    """Return the times of each layer, starting at the input.

    Raises:
        ArgumentError: If ``offset`` is not from 0 to 95, ``beta`` not from 0.5 to 4, or ``layers`` not positive.
    """
    number("offset", offset, 0, 95)
    number("beta", beta, 0.5, 4)
    layers = positive_int("layers", layers)

    step = 1 + beta
    timeline = []
    for layer in range(layers):
        read = layer / layers
        ready = step - beta * layer / layers
        other_read = read + step * offset / 100
        timeline.append(LayerTimes(read, ready, other_read, ready - EPSILON <= other_read < step - EPSILON))
    return timeline


def plot_timeline(offset: float = 50, beta: float = 2, layers: int = 8) -> Chart:
    """Draw when thread 1 computes each layer, how long its gradient waits, and when thread 2 reads the layer."""
    reads, ready, other_reads, is_fresher = map(np.array, zip(*compute_timeline(offset, beta, layers)))
    rows = np.arange(1, layers + 1)

    with open_canvas(3.8) as canvas:
        axes = canvas.subplots()
        starts = ready - beta / layers
        waits = 1 + beta - ready
        handles: list[Any] = [
            axes.barh(rows, 1 / layers, left=reads, fill=False, edgecolor=COLORS[0], label="thread 1: forward"),
            axes.barh(rows, beta / layers, left=starts, color=COLORS[0], alpha=0.6, label="thread 1: backward"),
            axes.barh(rows, waits, 0.3, ready, color=COLORS[1], alpha=0.5, label="gradient waits for the update"),
        ]
        handles.append(axes.axvline(1 + beta, color=COLORS[1], linestyle="--", label="whole-model update"))
        for mask, fill, label in ((is_fresher, "black", "gains"), (~is_fresher, "white", "no gain")):
            handles += axes.plot(
                other_reads[mask],
                rows[mask],
                "^",
                color="black",
                markerfacecolor=fill,
                markersize=8,
                label=f"thread 2 reads: {label}",
            )
        axes.set(xlabel="Time since the start of thread 1's step (s)", ylabel="Layer (1 = input)", yticks=rows)
        axes.set_xlim(0, 1.03 * max(1 + beta, other_reads[-1]))
        canvas.legend(handles=handles, loc="outside upper center", ncols=3)

    description = (
        f"Timeline of one step with {layers} layers. The last layer's gradient is ready first and waits longest for a "
        "whole-model update. Layers that thread 2 reads while their gradient waits: "
        f"{rows[is_fresher].tolist() or 'none'}."
    )
    return Chart(canvas, description)
