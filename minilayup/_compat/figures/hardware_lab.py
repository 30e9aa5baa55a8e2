"""A browser figure whose controls start runs on the learner's machine, for notebooks of earlier releases."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from ...course.figures import jupyter
from ...course.figures.browser import Living, parse_state
from ...course.measurements import Measurement, Report

MAX_RUNS = 8  # The chart shows the latest ones.

# The lesson's first figure has already asked for the prediction.
STYLE = "<style>.minilayup-hardware .minilayup-living .question { display: none; }</style>"

Settings = dict[str, Any]


class HardwareLab:
    """A figure with a button that trains with the figure's current settings and adds the result to a chart.

    Creating it makes the first run, with the figure's initial settings. The chart is an ordinary output, so it is saved
    with the notebook.

    Args:
        figure: A browser figure whose State line sets every control that ``measure`` reads.
        measure: Function from the control values, by name, to a list of results of `Hardware.run`.
        *quantities: What to plot, as in `Hardware.report`.

    Attributes:
        runs: All measurements so far.
    """

    def __init__(self, figure: Living, measure: Callable[[Settings], Sequence[Measurement]], *quantities: str) -> None:
        self.figure = figure
        self.runs: list[Measurement] = []
        self._measure = measure
        self._quantities = quantities or ("throughput",)
        self.run(figure.state)

    def run(self, state: str) -> Report:
        """Train with the settings of a State line, and return the updated chart."""
        self.runs += self._measure(parse_state(state))
        return self.report()

    def report(self) -> Report:
        """Return the chart of the latest runs."""
        return Report(self.runs[-MAX_RUNS:], self._quantities)

    def _ipython_display_(self) -> None:
        import ipywidgets as w
        from IPython.display import display

        def run() -> str:
            report = self.run(figure.state)
            chart.update(report)
            return report.description  # Some notebook front ends do not update an output from a callback.

        figure = self.figure.widget()
        button, status, _ = jupyter.create_run_button("Run on this machine", run)
        box = w.VBox([figure, w.HBox([button, w.HTML(STYLE)]), status])
        box.add_class("minilayup-hardware")
        jupyter.show(box, snapshot=self.figure.snapshot())
        chart = display(self.report(), display_id=True)
