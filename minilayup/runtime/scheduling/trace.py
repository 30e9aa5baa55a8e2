"""The event trace: which thread computed, updated or sent each layer, at what time and at which layer version.

Each thread appends to its own ring buffer, so recording needs no lock. The staleness of every update is also counted in
histograms, which stay complete when the ring buffers drop old events.
"""

import json
from collections import Counter, deque
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from .threads import Program

NO_LAYER = -1
WAITING_KINDS = ("all-reduce", "transfer")  # A thread is idle during these events.


class TraceEvent(NamedTuple):
    """One interval of work by one thread.

    Attributes:
        worker: Index of the worker.
        program: Index of the thread.
        kind: The type of work:

            * "forward", "backward": one layer's part of a pass.
            * "write": an update of a layer.
            * "put": a send of a layer to a peer.
            * "all-reduce", "transfer": a collective or another message, including the wait for it. If the call does
              not block, the event marks only its start.
            * "inputs": the input gradients of a split backward pass. "backward" then covers only weight gradients.
            * "beside": an auxiliary computation, such as a local loss.
            * "slowed": the sleep of a simulated straggler after a pass, in wall-clock runs.

        layer: Index of the layer, or -1 if the event belongs to no layer.
        batch: Index of the batch.
        read: Version of the layer that the batch's forward pass read.
        version: Version of the layer that a pass used, or its version after an update or send.
        start: Start time, in seconds on the run's clock.
        end: End time, in seconds on the run's clock.
    """

    worker: int
    program: int
    kind: str
    layer: int
    batch: int
    read: int
    version: int
    start: float
    end: float

    @property
    def staleness(self) -> int:
        """Staleness of a "write" event: the number of other updates to the layer since the forward pass read it."""
        return self.version - 1 - self.read


RawEvent = tuple[int, int, str, int, int, int, int, float, float]  # The fields of a `TraceEvent`, in order.


class Trace:
    """The events and staleness histograms of one run.

    Args:
        programs: Number of threads that record events.
        layers: Names of the model's layers.
        capacity: Maximum number of events kept per thread. Older events are discarded and counted in `dropped`.
        on: Whether tracing is enabled.
    """

    def __init__(self, programs: int, layers: Sequence[str], capacity: int = 20_000, on: bool = True) -> None:
        self.on = on
        self.layers = list(layers)
        self.programs: list[Program] = []
        self._rings: list[deque[RawEvent]] = [deque(maxlen=capacity) for _ in range(programs)]
        self._counts = [0] * programs
        self._staleness: list[list[Counter[int]]] = [[Counter() for _ in layers] for _ in range(programs)]

    def record(self, event: RawEvent) -> None:
        """Append an event to its thread's ring buffer. Only that thread may make this call.

        The event is a plain tuple in the field order of `TraceEvent`. The garbage collector soon stops tracking plain
        tuples, whereas it would keep scanning named tuples.
        """
        program = event[1]
        self._rings[program].append(event)
        self._counts[program] += 1
        if event[2] == "write":
            _, _, _, layer, _, read, version, _, _ = event
            self._staleness[program][layer][version - 1 - read] += 1

    def export(self, program: int) -> tuple[list[RawEvent], int, list[Counter[int]]]:
        """Return one thread's retained events, total event count and per-layer staleness histograms."""
        return list(self._rings[program]), self._counts[program], self._staleness[program]

    def absorb(self, program: int, recorded: tuple[list[RawEvent], int, list[Counter[int]]]) -> None:
        """Import the trace records of a thread that ran in another process, as returned by `export`."""
        events, self._counts[program], self._staleness[program] = recorded
        self._rings[program].extend(events)

    def export_counts(self, program: int) -> tuple[list[RawEvent], int, list[Counter[int]]]:
        """Return `export` without the events. Another thread may call this during training."""
        return [], self._counts[program], [Counter(dict(histogram)) for histogram in self._staleness[program]]

    def continue_from(self, earlier: Trace) -> None:
        """Take over the events that the same run recorded before its last checkpoint."""
        self._rings = earlier._rings

    def save(self) -> list[Any]:
        """Return each thread's event count and staleness histograms in serializable form, without the events."""
        saved = []
        for count, histograms in zip(self._counts, self._staleness):
            saved.append([count, [list(histogram.items()) for histogram in histograms]])
        return saved

    def load(self, saved: list[Any]) -> None:
        """Restore the event counts and staleness histograms returned by `save`."""
        for program, (count, staleness) in enumerate(saved):
            self._counts[program] = count
            self._staleness[program] = [Counter(dict(histogram)) for histogram in staleness]

    def events(self, kind: str | None = None) -> list[TraceEvent]:
        """Return the retained trace events sorted by start time, optionally only those of one ``kind``."""
        events = (TraceEvent._make(fields) for ring in self._rings for fields in tuple(ring))
        selected = (event for event in events if kind in (None, event.kind))
        return sorted(selected, key=lambda event: (event.start, event.end))

    @property
    def dropped(self) -> int:
        """Number of recorded events that are no longer in the ring buffers."""
        return sum(self._counts) - sum(map(len, self._rings))

    def staleness(self, layer: int | None = None) -> Counter[int]:
        """Return the number of updates at each staleness, for one layer or, by default, all layers."""
        total: Counter[int] = Counter()
        for histograms in self._staleness:
            for index, histogram in enumerate(histograms):
                if layer in (None, index):
                    total.update(dict(histogram))  # Copy atomically: the owning thread may be updating it.
        return total

    def mean_staleness(self, layer: int | None = None) -> float:
        """Return the mean staleness of the updates to one layer or all layers, or NaN if there are none."""
        histogram = self.staleness(layer)
        updates = histogram.total()
        return sum(tau * count for tau, count in histogram.items()) / updates if updates else float("nan")

    def max_staleness(self, layer: int | None = None) -> int:
        """Return the largest staleness of any update to one layer or all layers, or 0 if there are none."""
        return max(self.staleness(layer), default=0)

    def waiting(self, end: float) -> list[float]:
        """Return the fraction of time that each thread spent waiting for other threads, messages or batches.

        The measurement starts once every thread has started and no later event has been dropped.

        Args:
            end: End of the measurement, in seconds on the run's clock.
        """
        timelines = [
            sorted([event[-2:] for event in tuple(ring) if event[2] not in WAITING_KINDS]) for ring in self._rings
        ]
        first_intervals = [timeline[0] for timeline in timelines if timeline]
        start = max((begin for begin, _ in first_intervals), default=0.0)

        fractions = []
        for timeline in timelines:
            busy = 0.0
            counted_until = start  # Intervals can overlap, because an update may happen during a pass.
            for begin, finish in timeline:
                if finish > counted_until:
                    busy += finish - (begin if begin > counted_until else counted_until)
                    counted_until = finish
            fractions.append(1 - busy / (end - start) if end > start else 0.0)
        return fractions

    def to_json(self, path: str | Path) -> Path:
        """Write the events as Chrome trace JSON, with one track per thread. Open the file at ui.perfetto.dev."""
        records: list[dict[str, object]] = []
        for program in self.programs:
            name = {"name": f"worker {program.worker} {program.group}"}
            records.append({"ph": "M", "name": "thread_name", "pid": 0, "tid": program.index, "args": name})

        for event in self.events():
            layer = self.layers[event.layer] if event.layer >= 0 else ""
            records.append(
                {
                    "ph": "X",
                    "name": f"{event.kind} {layer}".rstrip(),
                    "cat": event.kind,
                    "pid": 0,
                    "tid": event.program,
                    "ts": event.start * 1e6,
                    "dur": (event.end - event.start) * 1e6,
                    "args": {"batch": event.batch, "read": event.read, "version": event.version},
                }
            )

        path = Path(path)
        path.write_text(json.dumps({"traceEvents": records, "displayTimeUnit": "ms"}), encoding="utf-8")
        return path
