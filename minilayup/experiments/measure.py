"""Metrics computed from a run's trace: staleness over time, gradient ages and batches in flight.

For metrics that need the gradients themselves, `instrument` adds a callback to a method.
"""

import copy
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from functools import partial
from typing import Any

from ..errors import positive_int
from ..runtime.method import Method
from ..runtime.run import Run
from ..runtime.scheduling.threads import Program
from ..runtime.scheduling.trace import Trace, TraceEvent
from ..runtime.view import View
from ..weights.hooks import Grads
from ..weights.replica import Layer

__all__ = ["ages", "in_flight", "staleness_over_time"]

GradientCallback = Callable[[View, Layer, Grads], None]


def staleness_over_time(trace: Trace, parts: int = 10, layer: int | None = None) -> list[tuple[float, Counter[int]]]:
    """Split a run into equal time intervals and return a staleness histogram for each.

    Args:
        trace: The run's trace. Events that it has dropped are not counted.
        parts: Number of intervals.
        layer: Index of the layer to count, or None for all layers.

    Returns:
        For each interval, its end time in seconds and the number of updates at each staleness.
    """
    positive_int("parts", parts)
    updates = [event for event in trace.events("write") if layer in (None, event.layer)]
    if not updates:
        return []

    start = updates[0].start
    end = max(event.end for event in updates)
    width = (end - start) / parts or 1.0
    histograms: list[Counter[int]] = [Counter() for _ in range(parts)]
    for event in updates:
        index = min(parts - 1, int((event.start - start) / width))
        histograms[index][event.staleness] += 1
    return [(start + (index + 1) * width, histogram) for index, histogram in enumerate(histograms)]


def ages(trace: Trace, skip: int = 0) -> list[list[float]]:
    """Return each layer's gradient ages: the seconds from computing a gradient until another thread reads its update.

    Args:
        trace: The run's trace.
        skip: Number of initial batches to ignore, because threads start in lockstep.
    """
    ready_times = {(event.layer, event.batch): event.end for event in trace.events("backward")}
    reads: dict[tuple[int, int], list[TraceEvent]] = {}  # A forward event starts when its layer is read.
    for event in trace.events("forward"):
        reads.setdefault((event.layer, event.program), []).append(event)

    ages_by_layer: list[list[float]] = [[] for _ in trace.layers]
    for update in trace.events("write"):
        if update.batch < skip:
            continue
        read_times = []
        for (layer, thread), events in reads.items():
            if layer == update.layer and thread != update.program:
                index = bisect_left(events, update.version, key=lambda event: event.read)  # Versions never decrease.
                if index < len(events):
                    read_times.append(events[index].start)
        if read_times:
            ages_by_layer[update.layer].append(min(read_times) - ready_times[update.layer, update.batch])
    return ages_by_layer


def batch_intervals(events: Iterable[TraceEvent]) -> list[tuple[float, float]]:
    """Return the start of each batch's forward pass and the end of its backward pass, in chronological order."""
    starts: dict[int, float] = {}
    ends: dict[int, float] = {}
    for event in events:
        if event.kind == "forward":
            starts.setdefault(event.batch, event.start)
        elif event.kind == "backward":
            ends[event.batch] = max(event.end, ends.get(event.batch, 0.0))
    return sorted((starts[batch], ends[batch]) for batch in starts.keys() & ends.keys())


def in_flight(trace: Trace, start: float, end: float) -> dict[int, float]:
    """Return ``{n: fraction of the time from start to end during which n batches were in flight}``.

    A batch is in flight from the start of its forward pass to the end of its backward pass.
    """
    return shares(batch_intervals(trace.events()), start, end)


def shares(spans: list[tuple[float, float]], first: float, last: float) -> dict[int, float]:
    """Return ``{n: fraction of the time from first to last that exactly n of the (start, end) spans cover}``."""
    edges = sorted([(start, 1) for start, _ in spans] + [(end, -1) for _, end in spans])
    durations: defaultdict[int, float] = defaultdict(float)
    active = 0
    previous_time = first
    for time, change in edges:
        time = min(max(time, first), last)
        if time > previous_time:
            durations[active] += time - previous_time
            previous_time = time
        active += change
    return {count: seconds / (last - first) for count, seconds in durations.items()}


def instrument(
    method: Method, look: GradientCallback, around: Callable[[Run, View | None], Any] = lambda run, view: nullcontext()
) -> Method:
    """Return a copy of a method that passes every gradient to a callback. Requires the threads or virtual engine.

    Args:
        method: The method to observe.
        look: Called as ``look(view, layer, grads)`` before the method receives and applies a layer's gradients. The
            call takes no virtual time. With the threads engine, it blocks the worker.
        around: Called as ``around(run, view)`` for each new `View`. Also called as ``around(run, None)`` at the start
            of each thread, where it must return a context manager for the thread to run in.
    """

    def make_programs(run: Run) -> list[Program]:
        make_view = run.view

        def make_observed_view(replica: Any, on_layer: GradientCallback, *args: Any, **kwargs: Any) -> View:
            def on_gradients(view: View, layer: Layer, grads: Grads) -> None:
                look(view, layer, grads)
                on_layer(view, layer, grads)

            view = make_view(replica, on_gradients, *args, **kwargs)
            if (on_all_layers := view.on_all_layers) is not None:

                def on_all_gradients(view: View, by_layer: dict[Layer, Grads]) -> None:
                    for layer, grads in by_layer.items():
                        look(view, layer, grads)
                    on_all_layers(view, by_layer)

                view.on_all_layers = on_all_gradients
            around(run, view)
            return view

        def run_in_context(body: Callable[[], None]) -> None:
            with around(run, None):
                body()

        run.view = make_observed_view  # type: ignore[method-assign]
        programs = method.programs(run)
        for program in programs:
            program.body = partial(run_in_context, program.body)
        return programs

    instrumented = copy.copy(method)
    object.__setattr__(instrumented, "programs", make_programs)  # Methods are frozen dataclasses.
    return instrumented
