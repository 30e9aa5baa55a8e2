"""The results of runs on the learner's machine, and the chart that compares them with the simulator's predictions."""

import math
import textwrap
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from matplotlib.figure import Figure as Canvas

from ..display.plotting import COLORS
from ..display.table import Table
from ..errors import ArgumentError, choose
from ..experiments.comparison import has_graphs
from ..runtime.gpu.simulated import is_simulated
from ..trainer.results.result import Result
from .chart import Chart, open_canvas

# Quantity: (name, unit, number format).
QUANTITIES = {
    "throughput": ("Throughput", "samples/s", ",.0f"),
    "staleness": ("Mean staleness", "updates", ".2f"),
    "traffic": ("Communication", "MB per batch", ".3g"),
}


class Statistics(NamedTuple):
    """The quantities that are both measured and predicted.

    Attributes:
        throughput: Samples per second, over all workers.
        staleness: Mean staleness of the updates.
        traffic: Megabytes sent per batch.
    """

    throughput: float
    staleness: float
    traffic: float


@dataclass(frozen=True)
class Measurement:
    """One real run and the simulator's prediction for it.

    Attributes:
        label: Name of the run in reports.
        where: The devices that it used.
        single: Samples per second of one worker on one of these devices or cores.
        measured: The statistics of the real run.
        predicted: The statistics on the virtual clock.
        is_limited: Whether the predicted throughput is limited by the number of GPUs or CPU cores.
        result: The real run, including its trace. Its scores are meaningful only with ``curve=True``.
    """

    label: str
    where: str
    single: float
    measured: Statistics
    predicted: Statistics
    is_limited: bool
    result: Result = field(repr=False)

    @property
    def is_host_limited(self) -> bool:
        """Whether a Python interpreter was busy for most of a run on GPUs."""
        return self.result.is_host_limited


class PredictionChart(Chart):
    """A bar chart of measured and predicted values, with one panel per quantity.

    Args:
        runs: The runs to compare.
        quantities: Keys of `QUANTITIES`.
    """

    def __init__(self, runs: Sequence[Measurement], quantities: Sequence[str]) -> None:
        if not runs:
            raise ArgumentError("There is no run to report. Pass a list of results of hardware.run().")
        self.runs = list(runs)
        self.quantities = [choose("quantity", quantity, QUANTITIES) for quantity in quantities]
        with open_canvas(1.3 + 0.6 * len(self.runs)) as canvas:
            self._draw(canvas)
        super().__init__(canvas, self._describe(), caption=" ".join(self._get_notes()))

    def table(self) -> Table:
        """Return the plotted values as a table."""
        columns = ["run"]
        rows = [[run.label] for run in self.runs]
        for quantity in self.quantities:
            name, unit, _ = QUANTITIES[quantity]
            columns += [f"{name.lower()} ({unit})", "predicted"]
            for row, run in zip(rows, self.runs):
                row += [_format(run.measured, quantity), _format(run.predicted, quantity)]
        return Table("Measured and predicted", columns, rows, self._get_notes())

    def __repr__(self) -> str:
        return str(self.table())

    def _get_notes(self) -> list[str]:
        first = self.runs[0]
        places = " and ".join(dict.fromkeys(run.where for run in self.runs))
        notes = [f"{first.result.task}, on {places}. One worker alone trains {first.single:,.0f} samples/s."]
        if replayed := [run for run in self.runs if has_graphs(run.result)]:
            mixed = f"Only these runs used CUDA graphs: {'; '.join(run.label for run in replayed)}."
            notes.append("All runs used CUDA graphs (lesson 10)." if len(replayed) == len(self.runs) else mixed)
        if is_simulated(first.result.settings["devices"]):
            notes.append("These GPUs are simulated, so the times say nothing about real ones.")
        limited = [run.label for run in self.runs if run.is_limited]
        if limited and "throughput" in self.quantities:
            notes.append(f"The number of processors limits the predicted throughput of: {'; '.join(limited)}.")
        if by_host := [run for run in self.runs if run.is_host_limited]:
            notes.append(
                f"The host, not the GPU, limits: {'; '.join(run.label for run in by_host)}. Python was busy for most "
                "of the run, and threads share one interpreter. A larger model would show what the GPU can do, and "
                "layers='block' with trace=False takes the least host time."
            )
            if not all(has_graphs(run.result) for run in by_host):
                notes.append("If the method supports it, cuda_graphs=True removes most of the host's work.")
        if "throughput" in self.quantities:
            notes.append("Predictions scale with the measured speed of one worker. On a busy machine, compare ratios.")
        notes.append("Each value comes from one short run, so repeat it before you trust a small difference.")
        return notes

    def _describe(self) -> str:
        sentences = []
        for quantity in self.quantities:
            name, unit, _ = QUANTITIES[quantity]
            values = (
                f"{run.label}: {_format(run.measured, quantity)} (predicted {_format(run.predicted, quantity)})"
                for run in self.runs
            )
            sentences.append(f"{name} in {unit}: {'; '.join(values)}.")
        return " ".join(sentences)

    def _draw(self, canvas: Canvas) -> None:
        panels = canvas.subplots(1, len(self.quantities), sharey=True, squeeze=False)[0]
        styles: dict[str, dict[str, Any]] = {
            "measured": {"color": COLORS[0], "label": "measured on this machine"},
            "predicted": {"fill": False, "edgecolor": COLORS[1], "hatch": "///", "label": "predicted by the simulator"},
        }
        for axes, quantity in zip(panels, self.quantities):
            name, unit, _ = QUANTITIES[quantity]
            for offset, (source, style) in zip((-0.2, 0.2), styles.items()):
                statistics = [getattr(run, source) for run in self.runs]
                values = [getattr(entry, quantity) for entry in statistics]
                lengths = [value if math.isfinite(value) else 0.0 for value in values]
                bars = axes.barh([row + offset for row in range(len(values))], lengths, height=0.36, **style)
                axes.bar_label(bars, [_format(entry, quantity) for entry in statistics], padding=3)
            axes.set_xlabel(f"{name}\n({unit})")
            axes.margins(x=0.2)
            axes.locator_params("x", nbins=4)
            axes.set_xlim(left=0)

        labels = [textwrap.fill(run.label, 24) for run in self.runs]
        panels[0].set_yticks(range(len(labels)), labels, parse_math=False)
        panels[0].invert_yaxis()
        canvas.legend(*panels[0].get_legend_handles_labels(), loc="outside upper center", ncols=2)


def _format(statistics: Statistics, quantity: str) -> str:
    value = getattr(statistics, quantity)
    _, _, number_format = QUANTITIES[quantity]
    return format(value, number_format) if math.isfinite(value) else "–"
