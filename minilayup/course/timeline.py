"""A chart of when each worker of a real run computed, for lesson 10.

On a GPU, the trace records when a thread launched a pass, not when the GPU executed it. `with_events` therefore makes
each worker record CUDA events on its stream, and add their times to the trace when it has finished. This works with
threads and with processes, because a worker process sends its trace to the parent.
"""

from __future__ import annotations

import copy
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import groupby, pairwise
from statistics import median
from typing import Any, NamedTuple

import torch
from matplotlib.figure import Figure as Canvas
from matplotlib.patches import Patch

from ..errors import ArgumentError
from ..methods import Method
from ..runtime.gpu.simulated import is_simulated
from ..runtime.gpu.streams import get_device_module, is_gpu
from ..runtime.gpu.view import GPUView
from ..runtime.results.observers import Recorder
from ..runtime.results.plotting import COLORS, DRAW_LOCK
from ..runtime.results.result import Result
from ..runtime.results.trace import NO_LAYER
from ..runtime.run import Run
from ..runtime.threads import Program
from ..runtime.view import View
from .chart import Chart
from .measurements import Measurement

DEVICE_PREFIX = "gpu "  # Of the kinds of trace events whose times come from CUDA events.
MAX_TIMED_PASSES = 400  # Each thread keeps the CUDA events of its latest passes.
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


class _TimedPass(NamedTuple):
    """A pass and the CUDA events that enclose it."""

    kind: str
    batch: int
    start: Any
    end: Any


def with_events(method: Method, device: str) -> Method:
    """Return a copy of ``method`` that times its passes with CUDA events, or ``method`` itself for the CPU."""
    if not is_gpu(torch.device(device)):
        return method
    timed = copy.copy(method)
    object.__setattr__(timed, "programs", partial(_create_timed_programs, method))  # Methods are frozen.
    return timed


def _create_timed_programs(method: Method, run: Run) -> list[Program]:
    timer = _EventTimer(run)
    programs = method.programs(run)
    for program in programs:
        program.body = partial(timer.run_thread, program, program.body)
    return programs


class _EventTimer:
    """A timer that records a CUDA event when a pass starts and after each of its layers.

    A backward pass thus ends with its last gradient, before DistributedDataParallel waits for the all-reduce.
    """

    def __init__(self, run: Run) -> None:
        observer = run.observer
        assert isinstance(observer, Recorder)
        self._run = run
        self._passes: dict[int, deque[_TimedPass]] = defaultdict(partial(deque, maxlen=MAX_TIMED_PASSES))
        self._streams: dict[int, torch.Stream] = {}

        self._on_pass_start = observer.on_pass_start
        self._on_layer_computed = observer.on_layer_computed
        observer.on_pass_start = self.on_pass_start  # type: ignore[method-assign]
        observer.on_layer_computed = self.on_layer_computed  # type: ignore[method-assign]

    def on_pass_start(self, view: View, kind: str) -> None:
        self._on_pass_start(view, kind)
        if isinstance(view, GPUView):
            thread = view.program.index
            self._streams[thread] = view.stream
            timed = _TimedPass(kind, view.program.step, _record_event(view.stream), _record_event(view.stream))
            self._passes[thread].append(timed)

    def on_layer_computed(self, view: View, kind: str, index: int) -> None:
        self._on_layer_computed(view, kind, index)
        if isinstance(view, GPUView):
            self._passes[view.program.index][-1].end.record(view.stream)  # Replaces the event's earlier time.

    def run_thread(self, program: Program, body: Callable[[], None]) -> None:
        """Run a thread, then convert its CUDA events to the run's clock and add them to the trace."""
        body()
        if program.index not in self._streams:
            return

        stream = self._streams[program.index]
        get_device_module(stream.device).synchronize(stream.device)
        reference = _record_event(stream)
        reference.synchronize()
        now = self._run.clock.now()
        for timed in self._passes.pop(program.index):
            start = now - timed.start.elapsed_time(reference) / 1e3
            end = now - timed.end.elapsed_time(reference) / 1e3
            kind = DEVICE_PREFIX + timed.kind
            self._run.trace.record((program.worker, program.index, kind, NO_LAYER, timed.batch, 0, 0, start, end))


def _record_event(stream: torch.Stream) -> Any:
    event = get_device_module(stream.device).Event(enable_timing=True)
    event.record(stream)
    return event


def extract_spans(result: Result) -> list[list[Span]]:
    """Return each thread's passes and straggler delays in order, with times from CUDA events if the run has them."""
    prefix = DEVICE_PREFIX if _has_device_times(result) else ""
    kinds = {f"{prefix}forward": "forward", f"{prefix}backward": "backward", "slowed": "slowed"}
    events = [event for event in result.trace.events() if event.kind in kinds]

    lanes = []
    for thread in range(result.threads):
        own = (event for event in events if event.program == thread)
        spans = []
        for (kind, _), group in groupby(own, lambda event: (event.kind, event.batch)):
            layers = list(group)
            spans.append(Span(kinds[kind], layers[0].start, layers[-1].end))
        lanes.append(spans)
    return lanes


def _has_device_times(result: Result) -> bool:
    return bool(result.trace.events(f"{DEVICE_PREFIX}forward"))


class Timeline(Chart):
    """A chart of the same length of time near the end of each run, with one row per worker.

    Args:
        runs: Results of `Hardware.run` for data-parallel methods. On GPUs, pass the methods through `with_events`.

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
        notes = []
        for run in self._runs:
            devices = run.result.settings["devices"]
            if not is_gpu(torch.device(devices[0])):
                notes.append(f"Measured with the wall clock on {run.where}, without a GPU.")
            elif _has_device_times(run.result):
                notes.append(f"Passes were timed with CUDA events on {run.where}.")
            else:
                notes.append(f"{run.label} shows when its kernels were launched, not when they ran. Use with_events.")
            if is_simulated(devices):
                notes.append("These GPUs are simulated, so the times say nothing about real ones.")
        notes.append("A pass includes any time that it waited for a shared processor or for a kernel launch.")
        notes.append("In the gaps, a worker waits for the all-reduce, updates its weights or loads a batch.")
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
