"""What a run was like: how stale its writes were over time, how old its gradients were when others saw them, how many
batches were in flight.  All this is in its events.  `looked_at` lets a measure see gradients while a run goes on.
"""

from __future__ import annotations

import copy
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

from ..errors import positive_int
from ..hooks import Grads
from ..methods.base import Method
from ..replica import Layer
from ..run import Run
from ..runtime.results.trace import Event, Trace
from ..threads import Program
from ..view import View

Look = Callable[[View, Layer, Grads], None]


def staleness_over_time(trace: Trace, parts: int = 10, layer: int | None = None) -> list[tuple[float, Counter[int]]]:
    """The staleness of the writes, of one layer or of all, in so many equal parts of the time.

    Returns: for each part its end, in the clock's seconds, and how many writes had which staleness.  Events that the
        trace has dropped are not there.
    """
    positive_int("parts", parts)
    writes = [event for event in trace.events("write") if layer in (None, event.layer)]
    if not writes:
        return []
    start, end = writes[0].start, max(event.end for event in writes)
    width = (end - start) / parts or 1.0
    found: list[Counter[int]] = [Counter() for _ in range(parts)]
    for event in writes:
        found[min(parts - 1, int((event.start - start) / width))][event.staleness] += 1
    return [(start + (k + 1) * width, histogram) for k, histogram in enumerate(found)]


def ages(trace: Trace, skip: int = 0) -> list[list[float]]:
    """Ages of the gradients in a run, layer by layer: seconds from "ready" to the next read by another program.

    Args:
        skip: leave out the gradients of batches with a lower number, while the programs are still in step.
    """
    ready = {(event.layer, event.batch): event.end for event in trace.events("backward")}
    reads: dict[tuple[int, int], list[Event]] = {}  # a forward event starts when its layer is read
    for event in trace.events("forward"):
        reads.setdefault((event.layer, event.program), []).append(event)
    found: list[list[float]] = [[] for _ in trace.layers]
    for write in trace.events("write"):
        seen = []
        for (layer, program), theirs in reads.items():
            if layer == write.layer and program != write.program and write.batch >= skip:
                at = bisect_left(theirs, write.version, key=lambda event: event.read)  # versions never fall
                seen += [event.start for event in theirs[at : at + 1]]
        if seen:
            found[write.layer].append(min(seen) - ready[write.layer, write.batch])
    return found


def computed(trace: Trace) -> dict[int, list[tuple[float, float]]]:
    """{worker: (start, end) of each batch that it computed, one after the other}, in the clock's seconds."""
    found: dict[int, dict[int, tuple[float, float]]] = {}
    for event in trace.events():  # in order of their start
        if event.kind in ("forward", "backward"):
            own = found.setdefault(event.worker, {})
            own[event.batch] = (own.get(event.batch, event[7:])[0], event.end)
    return {worker: sorted(found[worker].values()) for worker in sorted(found)}


def in_flight(trace: Trace, start: float, end: float) -> dict[int, float]:
    """{n: share of the time from ``start`` to ``end`` in which n batches were between the beginning of their forward
    and the end of their backward pass}."""
    begins: dict[int, float] = {}
    ends: dict[int, float] = {}
    for event in trace.events():
        if event.kind == "forward":
            begins.setdefault(event.batch, event.start)
        elif event.kind == "backward":
            ends[event.batch] = max(event.end, ends.get(event.batch, 0.0))
    return shares([(begins[batch], ends[batch]) for batch in begins.keys() & ends.keys()], start, end)


def shares(spans: list[tuple[float, float]], first: float, last: float) -> dict[int, float]:
    """{n: share of the time from first to last that exactly n of these spans cover}."""
    edges = sorted([(start, 1) for start, _ in spans] + [(end, -1) for _, end in spans])
    found: Counter[int] = Counter()
    count, before = 0, first
    for at, step in edges:
        at = min(max(at, first), last)
        if at > before:
            found[count] += at - before  # type: ignore[assignment]
            before = at
        count += step
    return {n: seconds / (last - first) for n, seconds in found.items()}


def looked_at(method: Method, look: Look, around: Callable[[Run, View | None], Any] | None = None) -> Method:
    """The same method, whose gradients somebody looks at, on threads or on the virtual clock.

    Args:
        around: called with the run and each new view; and with the run and None in each program's thread, for a context
            that is entered there while the program runs.
        look: called with a view, a layer and its gradients, before the method is given them: nothing of this layer and
            batch is written yet.  No virtual time passes in it; on real threads the worker waits for it.
    """

    def programs(run: Run) -> list[Program]:
        make = run.view

        def view(replica: Any, on_layer: Look, *more: Any, **named: Any) -> View:
            def first_look(view: View, layer: Layer, grads: Grads) -> None:
                look(view, layer, grads)
                on_layer(view, layer, grads)

            made = make(replica, first_look, *more, **named)
            if around is not None:
                around(run, made)
            return made

        def inside(body: Callable[[], None]) -> None:
            assert around is not None
            with around(run, None):
                body()

        run.view = view  # type: ignore[method-assign]
        programs = method.programs(run)
        for program in programs if around is not None else []:
            program.body = partial(inside, program.body)
        return programs

    same = copy.copy(method)
    object.__setattr__(same, "programs", programs)  # methods are frozen: this one is a copy
    return same
