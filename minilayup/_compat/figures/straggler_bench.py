"""A retired figure of lesson 02: the same workers with and without a barrier after each batch.

The schedule is exact: it draws the same random durations as the virtual clock, without training. `lanes` extracts the
same times from a run's trace.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any

from matplotlib.figure import SubFigure

from ...experiments import theory
from ...experiments.comparison import format_count
from ...experiments.measure import batch_intervals
from ...runtime.results import observers, plotting
from ...runtime.results.table import Table
from ...runtime.results.trace import Trace
from .artists import BarChart, Bars, add_top_legend
from .controls import Number, Prediction
from .figure import Data, Figure

SECONDS = 36.0  # Virtual seconds displayed.
PASSES = (1.0, 2.0)  # Virtual seconds per forward and backward pass, as in `Virtual()`.
MAX_WORKERS = 8
GAP = 0.12  # Seconds trimmed from each outline so that neighbors do not touch.

Spans = list[tuple[float, float]]  # Start and end of each batch in seconds.


def draw_durations(worker: int, factor: float, jitter: float, seed: int = 0) -> Iterator[float]:
    """Yield the durations of a worker's batches in seconds, drawn exactly as on the virtual clock."""
    rng = observers.make_jitter_rng(worker, seed)
    while True:
        yield sum(factor * cost * observers.draw_jitter(rng, jitter) for cost in PASSES)


def schedule(
    workers: int, factor: float, jitter: float, seconds: float = SECONDS, seed: int = 0, barrier: bool = True
) -> list[Spans]:
    """Return the start and end time of every batch of each worker.

    Args:
        workers: Number of workers.
        factor: Slowdown factor of worker 0.
        jitter: Sigma of the log-normal factor on the duration of each pass.
        seconds: Time from which no batch starts, as in a training run.
        seed: Seed for the jitter.
        barrier: Whether a batch starts only after all workers have finished the previous one.
    """
    sources = [draw_durations(worker, 1.0 if worker else factor, jitter, seed) for worker in range(workers)]
    spans: list[Spans] = [[] for _ in sources]
    starts = [0.0] * workers
    while min(starts) < seconds:
        for worker, source in enumerate(sources):
            if starts[worker] < seconds:
                end = starts[worker] + next(source)
                spans[worker].append((starts[worker], end))
                starts[worker] = end
        if barrier:
            starts = [max(starts)] * workers
    return spans


def lanes(trace: Trace) -> list[Spans]:
    """Return the start and end time of every batch of each worker in a run's trace."""
    return list(batch_intervals(trace).values())


class StragglerBench(Figure):
    """A timeline of workers with and without a barrier, with their batch and update counts."""

    title = "Straggler bench: workers at a barrier"
    finding = (
        "Workers that meet at a barrier make one update a round, of a batch that is as many times bigger as there are "
        "workers, and a round takes as long as the slowest of them; so they never make more updates than one worker "
        "alone."
    )
    size = (7.2, 5.2)

    def __init__(self) -> None:
        super().__init__(
            {
                "factor": Number("Worker 0 is slower", 1, 6, 1, 4, "times"),
                "workers": Number("Workers", 2, MAX_WORKERS, 1, 4),
                "jitter": Number("Jitter, σ of a pass's time", 0, 0.5, 0.1, 0),
            },
            Prediction(
                "A batch takes 3 virtual seconds, so one worker alone makes 12 updates in 36 s. Four workers train "
                "synchronously, each on batches of that size, and worker 0 is 4 times slower than the others. How many "
                "updates do the four make together in 36 s?",
                Number("Updates of four workers", 0, 48, 1, 39),
                {"factor": 4, "workers": 4, "jitter": 0},
                lambda data: data["updates"],
            ),
        )

    def model(self, *, factor: float, workers: float, jitter: float) -> Data:
        """Compute the figure's data by simulating workers with and without a barrier after each batch.

        Returns:
            Both timelines, the batches that each finishes in 36 virtual seconds and the fraction of time spent waiting.
        """
        n = int(workers)
        work = schedule(n, factor, jitter, barrier=True)
        free = schedule(n, factor, jitter, barrier=False)
        barriers = [max(end for _, end in spans) for spans in zip(*work)]
        waits = [[(end, release) for (_, end), release in zip(spans, barriers)] for spans in work]
        waited = _sum_shown(chain(*waits))
        updates = done(barriers)
        free_each = [done([end for _, end in spans]) for spans in free]

        return {
            "workers": n,
            "factor": factor,
            "jitter": jitter,
            "work": work,
            "waits": waits,
            "free": free,
            "barriers": barriers,
            "updates": updates,
            "batches": n * updates,  # A batch counts once its update is applied at the barrier.
            "free_each": free_each,
            "alone": free_each[1],  # Worker 1 is not the straggler.
            "waiting": waited / (n * SECONDS),
            "free_batches": sum(free_each),
            "theory": list(theory.straggler_speed(n, factor)),
        }

    def draw(self, canvas: SubFigure) -> None:
        """Create the workers' timelines above, and the batch and update totals below."""
        lanes = canvas.add_axes((0.125, 0.375, 0.79, 0.495))
        self._lanes = lanes
        self._work = Bars(lanes, 0, "computes", height=0.38)
        self._waits = Bars(lanes, 1, "waits", height=0.1)
        self._free = Bars(lanes, 4, "would compute if nobody waited", height=0.26, hollow=True)
        self._barriers = lanes.vlines(
            [], 0, 1, color=plotting.INK, linewidth=1.8, label="barrier: all write one update"
        )
        lanes.set(xlim=(0, SECONDS), xlabel="virtual s")
        lanes.set_xticks(range(0, int(SECONDS) + 1, 6))
        lanes.tick_params(axis="y", length=0)

        self._marks = [lanes.text(0, 0, "", ha="center", va="bottom", fontsize=9) for _ in range(20)]
        self._counts = [
            [lanes.text(SECONDS + 0.5, 0, "", va="center", fontsize=9) for _ in range(2)] for _ in range(MAX_WORKERS)
        ]
        self._head = lanes.text(SECONDS + 3.4, 0, "batches\ndone", ha="right", va="bottom", fontsize=9)
        add_top_legend(canvas, lanes, ncols=4, handlelength=1.6, columnspacing=1.4)

        self._totals = []
        for left, title in ((0.2, "Batches done"), (0.6, "Updates made")):
            axes = canvas.add_axes((left, 0.05, 0.33, 0.175))
            axes.spines["bottom"].set_visible(False)
            axes.tick_params(axis="y", length=0)
            axes.set_title(title)
            bars = [Bars(axes, 2), Bars(axes, 0), Bars(axes, 4, hollow=True)]
            self._totals.append(BarChart(axes, bars, fontsize=9))

    def update(self, data: Data) -> None:
        """Redraw the workers' timelines, the barriers, and the batch and update totals."""
        n = data["workers"]
        barriers = data["barriers"]
        updates = data["updates"]
        self._work.set_spans((k - 0.2, start, stop) for k in range(n) for start, stop in data["work"][k])
        self._waits.set_spans(
            (k - 0.2, start, stop) for k in range(n) for start, stop in data["waits"][k] if stop > start
        )
        self._free.set_spans((k + 0.2, start + GAP, stop - GAP) for k in range(n) for start, stop in data["free"][k])

        bottom = max(n, 3) - 0.5
        top = -0.55
        self._lanes.set_ylim(bottom, top)
        self._barriers.set_segments([[(t, n - 0.55), (t, top)] for t in barriers[:updates]])
        for k, mark in enumerate(self._marks):
            mark.set_visible(k < updates)
            if k < updates:
                mark.set(position=(barriers[k], top - 0.02), text="update 1" if k == 0 else f"{k + 1}")

        self._head.set_y(top - 0.02)
        for k, (sync_label, async_label) in enumerate(self._counts):
            sync_label.set(y=k - 0.2, text=f"{updates}", visible=k < n)
            async_label.set(y=k + 0.2, text=f"{data['free_each'][min(k, n - 1)]}", visible=k < n)
        slow = "" if data["factor"] == 1 else f"\n{data['factor']:g}× slower"
        self._lanes.set_yticks(range(n), [f"worker 0{slow}", *(f"worker {k}" for k in range(1, n))])

        batches = [data["alone"], data["batches"], data["free_batches"]]
        update_counts = [data["alone"], updates, data["free_batches"]]
        sizes = ["1 batch", f"{n} batches", "1 batch"]
        widest = max(batches)
        for chart, values in zip(self._totals, (batches, update_counts)):
            chart.axes.set_xlim(0, 1.5 * widest)
            for k, value in enumerate(values):
                suffix = f", each of {sizes[k]}" if values is update_counts else ""
                chart.set(k, value, f"{value}{suffix}", gap=0.02 * widest)
        self._totals[0].axes.set_yticks(range(3), ["one worker alone", f"{n} with the barrier", f"{n} without it"])

    def read(self, data: Data) -> str:
        """Describe the updates made with and without the barrier, and the time spent waiting."""
        n = data["workers"]
        updates = data["updates"]
        batches = data["free_batches"]
        slow = "all equally fast" if data["factor"] == 1 else f"worker 0 being {data['factor']:g} times slower"
        link = " but for" if data["factor"] == 1 else " and with"
        jitter = f"{link} a jitter of {data['jitter']:g}" if data["jitter"] else ""
        return (
            f"In {SECONDS:g} virtual s, {n} workers, {slow}{jitter}, make "
            f"{format_count(updates, 'update')} of {n} batches "
            f"with the barrier, and wait for {data['waiting']:.0%} of their time; without it the same workers make "
            f"{format_count(batches, 'update')} of 1 batch. One worker alone makes {data['alone']}."
        )

    def table(self) -> Table:
        """Tabulate each worker's batches with and without the barrier, and its waiting time."""
        data = self.data()
        rows = []
        for k, (waits, free) in enumerate(zip(data["waits"], data["free_each"])):
            waited = _sum_shown(waits)
            rows.append([f"worker {k}", str(data["updates"]), f"{waited:.1f}", str(free)])
        waited = data["workers"] * SECONDS * data["waiting"]
        rows.append([f"{data['workers']} workers", str(data["batches"]), f"{waited:.1f}", str(data["free_batches"])])
        rows.append(["updates", str(data["updates"]), "", str(data["free_batches"])])
        title = (
            f"{SECONDS:g} virtual s, worker 0 slower {data['factor']:g} times, jitter {data['jitter']:g}, batches that "
            "are done"
        )
        return Table(title, ["", "with the barrier", "s waiting", "without it"], rows)


def _sum_shown(spans: Iterable[tuple[float, float]]) -> float:
    """Return the seconds of the spans that fall within the figure's time axis."""
    return sum(min(SECONDS, stop) - min(SECONDS, start) for start, stop in spans)


def done(ends: list[float]) -> int:
    """Count the batch end times that fall within the figure's time axis."""
    return sum(end <= SECONDS + 1e-9 for end in ends)


def pluralize(number: int = 0, what: str = "", **renamed: Any) -> str:
    """Format a count with a singular or plural noun. Release 0.6 named the arguments ``count`` and ``noun``."""
    return format_count(**{"count": number, "noun": what, **renamed})
