"""A chart of when each worker of a run computed."""

from collections.abc import Mapping, Sequence
from itertools import groupby, pairwise
from operator import attrgetter
from statistics import median
from typing import Any, NamedTuple

from matplotlib.figure import Figure as Canvas
from matplotlib.patches import Patch

from ..display.plotting import COLORS, draw_spans
from ..errors import ArgumentError
from ..runtime.gpu.simulated import is_simulated
from ..trainer.results.result import Result
from .chart import Chart, open_canvas
from .measurements import Measurement

WINDOW_STEPS = 4  # The chart spans this many steps of the slowest worker.
STYLES: dict[str, dict[str, Any]] = {
    "forward": {"label": "forward", "facecolor": "#A6A6A6", "edgecolor": "white", "hatch": "////"},
    "backward": {"label": "backward", "facecolor": COLORS[0], "edgecolor": "white"},
    "slowed": {"label": "straggler's delay", "facecolor": "white", "edgecolor": COLORS[4], "hatch": ".."},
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
    """Return each thread's passes and straggler delays in order. The per-layer events of a pass form one span."""
    events = [event for event in result.trace.events() if event.kind in STYLES]
    events.sort(key=attrgetter("program"))
    lanes: list[list[Span]] = [[] for _ in range(result.threads)]
    for (program, kind, _), group in groupby(events, attrgetter("program", "kind", "batch")):
        layers = list(group)
        lanes[program].append(Span(kind, layers[0].start, max(event.end for event in layers)))
    return lanes


class Timeline(Chart):
    """A chart of the same length of time near the end of each run, with one row per thread.

    Args:
        runs: Results of `Hardware.run`, or of `minilayup.train` by name, for data-parallel methods on one clock.

    Attributes:
        seconds: The length of time shown.
        windows: For each run and worker, the spans shown, in seconds from the start of the window.
    """

    def __init__(self, runs: Sequence[Measurement] | Mapping[str, Result]) -> None:
        if not runs:
            raise ArgumentError("There is no run to plot. Pass a list of results of hardware.run().")
        self._runs = list(runs.items()) if isinstance(runs, Mapping) else [(run.label, run.result) for run in runs]
        self._scale, self._unit = (1e3, "ms") if self._runs[0][1].unit == "s" else (1.0, "virtual s")
        all_lanes = [extract_spans(result) for _, result in self._runs]
        if not all(any(lanes) for lanes in all_lanes):
            raise ArgumentError("A run has an empty trace, so there is nothing to plot. Remove trace=False.")

        slowest_step = max(_estimate_step(lane) for lanes in all_lanes for lane in lanes if lane)
        self.seconds = min(WINDOW_STEPS * slowest_step, *map(_get_duration, all_lanes))
        self.windows = [_cut_window(lanes, self.seconds) for lanes in all_lanes]
        with open_canvas(0.9 + 0.35 * len(self._runs) + 0.3 * sum(map(len, self.windows))) as canvas:
            self._draw(canvas)
        super().__init__(canvas, self._describe(), caption=self._explain_times())

    def _describe(self) -> str:
        sentences = [f"A timeline of {self._scale * self.seconds:,.0f} {self._unit} of each run."]
        for (label, _), window in zip(self._runs, self.windows):
            shares = (f"worker {worker} for {self._get_busy_share(lane):.0%}" for worker, lane in enumerate(window))
            sentences.append(f"{label} is in a forward or backward pass on {' and on '.join(shares)} of it.")
        return " ".join(sentences)

    def _get_busy_share(self, lane: Sequence[Span]) -> float:
        return sum(span.end - span.start for span in lane if span.kind != "slowed") / self.seconds

    def _explain_times(self) -> str:
        devices = dict.fromkeys(device for _, result in self._runs for device in result.settings["devices"])
        notes = ["In the gaps, a thread waits for other threads, updates its weights or loads a batch."]
        if self._unit == "ms":
            notes.append(f"Measured with the wall clock on {', '.join(devices)}.")
            notes.append("A pass includes any time that it waited for a shared processor or for a kernel launch.")
        if is_simulated(list(devices)):
            notes.append("These GPUs are simulated, so the times say nothing about real ones.")
        return " ".join(notes)

    def _draw(self, canvas: Canvas) -> None:
        rows = list(map(len, self.windows))
        panels = canvas.subplots(len(rows), 1, sharex=True, squeeze=False, height_ratios=rows)[:, 0]
        for axes, (label, result), window in zip(panels, self._runs, self.windows):
            for worker, lane in enumerate(window):
                for kind, style in STYLES.items():
                    bars = [(worker, self._scale * start, self._scale * end) for own, start, end in lane if own == kind]
                    draw_spans(axes, bars, height=0.7, linewidth=0.5, **style)
            axes.set_title(label, loc="left", fontweight="bold", fontsize=11, parse_math=False)
            row = "worker" if result.threads == result.workers else "thread"
            axes.set_yticks(range(len(window)), [f"{row} {worker}" for worker in range(len(window))])
            axes.set(xlim=(0, self._scale * self.seconds), ylim=(len(window) - 0.5, -0.5))
            axes.tick_params(left=False)
            axes.spines["left"].set_visible(False)

        panels[-1].set_xlabel(f"Time ({self._unit})")
        shown = {span.kind for window in self.windows for lane in window for span in lane}
        handles = [Patch(**style) for kind, style in STYLES.items() if kind in shown]
        canvas.legend(handles=handles, loc="outside upper center", ncols=len(STYLES))


def _estimate_step(lane: Sequence[Span]) -> float:
    """Return the median seconds from the start of one step to the next, or the duration of a thread's only step."""
    starts = [span.start for span in lane if span.kind == lane[0].kind]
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
