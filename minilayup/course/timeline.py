"""A chart of when each worker of a real run computed, for lesson 10."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby, pairwise
from statistics import median
from typing import Any, NamedTuple

from matplotlib.figure import Figure as Canvas
from matplotlib.patches import Patch

from ..errors import ArgumentError
from ..runtime.gpu.simulated import is_simulated
from ..runtime.results.plotting import COLORS, DRAW_LOCK
from ..runtime.results.result import Result
from .chart import Chart
from .measurements import Measurement

WINDOW_STEPS = 4  # The chart spans this many steps of the slowest worker.
STYLES: dict[str, dict[str, Any]] = {
    "forward": {"label": "forward", "facecolor": COLORS[0], "edgecolor": "white", "hatch": "////"},
    "backward": {"label": "backward", "facecolor": COLORS[1], "edgecolor": "white"},
    "slowed": {"label": "straggler's delay", "facecolor": "#E6E6E6", "edgecolor": COLORS[4], "hatch": ".."},
}


class Span(NamedTuple):
    """An interval of one thread's work.

    Attributes:
        kind: "forward", "backward" or "slowed".
        start: Start time, in seconds on the run's clock.
        end: End time, in seconds on the run's clock.
    """

    kind: str
    start: float
    end: float


def extract_spans(result: Result) -> list[list[Span]]:
    """Return each thread's passes and straggler delays in order."""
    events = [event for event in result.trace.events() if event.kind in STYLES]

    lanes = []
    for thread in range(result.threads):
        own = (event for event in events if event.program == thread)
        spans = []
        for (kind, _), group in groupby(own, lambda event: (event.kind, event.batch)):
            layers = list(group)
            spans.append(Span(kind, layers[0].start, layers[-1].end))
        lanes.append(spans)
    return lanes


class Timeline(Chart):
    """A chart of the same length of time near the end of each run, with one row per worker.

    Args:
        runs: Results of `Hardware.run` for data-parallel methods.

    Attributes:
        seconds: The length of time shown.
        windows: For each run and worker, the spans shown, in seconds from the start of the window.
    """

    def __init__(self, runs: Sequence[Measurement]) -> None:
        if not runs:
            raise ArgumentError("There is no run to plot. Pass a list of results of hardware.run().")
        self._runs = list(runs)
        all_lanes = [extract_spans(run.result) for run in runs]
        if not all(any(lanes) for lanes in all_lanes):
            raise ArgumentError("A run has an empty trace, so there is nothing to plot. Remove trace=False.")

        slowest_step = max(_estimate_step(lane) for lanes in all_lanes for lane in lanes if lane)
        self.seconds = min(WINDOW_STEPS * slowest_step, *map(_get_duration, all_lanes))
        self.windows = [_cut_window(lanes, self.seconds) for lanes in all_lanes]
        with DRAW_LOCK:
            super().__init__(self._draw(), self._describe(), caption=self._explain_times())

    def _describe(self) -> str:
        sentences = [f"A timeline of {1e3 * self.seconds:,.0f} ms of each run."]
        for run, window in zip(self._runs, self.windows):
            shares = (f"worker {worker} for {self._get_busy_share(lane):.0%}" for worker, lane in enumerate(window))
            sentences.append(f"{run.label} is in a forward or backward pass on {' and on '.join(shares)} of it.")
        return " ".join(sentences)

    def _get_busy_share(self, lane: Sequence[Span]) -> float:
        return sum(span.end - span.start for span in lane if span.kind != "slowed") / self.seconds

    def _explain_times(self) -> str:
        notes = [f"Measured with the wall clock on {run.where}." for run in self._runs]
        if any(is_simulated(run.result.settings["devices"]) for run in self._runs):
            notes.append("These GPUs are simulated, so the times say nothing about real ones.")
        notes.append("A pass includes any time that it waited for a shared processor or for a kernel launch.")
        notes.append("In the gaps, a worker waits for a collective, updates its weights or loads a batch.")
        return " ".join(dict.fromkeys(notes))

    def _draw(self) -> Canvas:
        rows = sum(map(len, self.windows))
        canvas = Canvas(figsize=(7.2, 0.9 + 0.35 * len(self._runs) + 0.42 * rows), layout="constrained")
        panels = canvas.subplots(len(self._runs), 1, sharex=True, squeeze=False)[:, 0]
        for axes, run, window in zip(panels, self._runs, self.windows):
            for worker, lane in enumerate(window):
                for kind, style in STYLES.items():
                    bars = [(1e3 * span.start, 1e3 * (span.end - span.start)) for span in lane if span.kind == kind]
                    axes.broken_barh(bars, (worker - 0.35, 0.7), linewidth=0.5, **style)
            axes.set_title(run.label, loc="left", fontweight="bold", fontsize=11, parse_math=False)
            axes.set_yticks(range(len(window)), [f"worker {worker}" for worker in range(len(window))])
            axes.set(xlim=(0, 1e3 * self.seconds), ylim=(len(window) - 0.5, -0.5))
            axes.tick_params(left=False)
            axes.spines[["top", "right", "left"]].set_visible(False)

        panels[-1].set_xlabel("Time (ms)")
        handles = [Patch(**style) for style in STYLES.values()]
        canvas.legend(handles=handles, loc="outside upper center", ncols=len(handles), frameon=False)
        return canvas


def _estimate_step(lane: Sequence[Span]) -> float:
    """Return the median seconds from one forward pass to the next, or the duration of a thread's only step."""
    starts = [span.start for span in lane if span.kind == "forward"]
    if len(starts) < 2:
        return lane[-1].end - lane[0].start
    return median(later - earlier for earlier, later in pairwise(starts))


def _get_duration(lanes: Sequence[Sequence[Span]]) -> float:
    return max(lane[-1].end for lane in lanes if lane) - min(lane[0].start for lane in lanes if lane)


def _cut_window(lanes: Sequence[Sequence[Span]], seconds: float) -> list[list[Span]]:
    """Return the last ``seconds`` before the first thread finished. A long run's trace has dropped its beginning."""
    first = min(lane[0].start for lane in lanes if lane)
    start = max(first, min(lane[-1].end for lane in lanes if lane) - seconds)
    end = start + seconds
    return [
        [
            Span(span.kind, max(span.start, start) - start, min(span.end, end) - start)
            for span in lane
            if span.end > start and span.start < end
        ]
        for lane in lanes
    ]
