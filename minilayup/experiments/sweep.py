"""The same comparison under several conditions: how methods bear slow workers, latency, or unlike shares of the data.

What belongs to a method (its workers, its slack, its ratio) is compared by `minilayup.compare` itself.
"""

from __future__ import annotations

import inspect
import json
import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ..errors import ArgumentError, choose
from ..methods.base import Method
from ..runtime.results.result import finite, machine
from ..runtime.results.table import Table
from ..task import Task
from .compare import compare
from .comparison import Comparison, in_digits, in_logs, write_csv

if TYPE_CHECKING:
    from matplotlib.figure import Figure


@dataclass
class Sweep:
    """Comparisons under several conditions: ``comparisons[condition]``.

    Attributes:
        title: what was compared.
        arguments: what is needed to run it again.
        notes: sentences that belong to all of it.
    """

    title: str
    comparisons: dict[str, Comparison] = field(default_factory=dict)
    arguments: dict[str, Any] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)

    @property
    def finished(self) -> list[str]:
        """The runs that were finished, in words."""
        return [
            f"{comparison.title}: {name}, {len(runs)} seed{'s' * (len(runs) != 1)}"
            for comparison in self.comparisons.values()
            for name, runs in comparison.results.items()
            if runs
        ]

    def table(self) -> Table:
        """A row for each method: under each condition the time to the target, and the geometric mean of them all."""
        names = list(dict.fromkeys(name for comparison in self.comparisons.values() for name in comparison.results))
        columns, rows = ["method"], {name: [name] for name in names}
        logs: dict[str, list[float]] = {name: [] for name in names}
        for condition, comparison in self.comparisons.items():
            columns.append(f"{condition}: {comparison.aim()}")
            verdicts, longest = comparison.verdicts(), comparison.longest()
            for name in names:
                rows[name].append(comparison.reached(name) + " *" * is_good(verdicts.get(name)))
                times = [min(seconds, longest) for seconds in comparison.to_target(name)]
                logs[name].append(in_logs(statistics.fmean(times)) if times else math.nan)
        for name in names:
            rows[name].append(in_digits([math.exp(statistics.fmean(logs[name]))]))
        notes = [
            *self.notes,
            "* the fastest, or behind it by what may be noise, with p >= 0.05 of a paired test over the seeds. In the "
            "geometric mean a run that never reaches the target counts as long as the longest run of its condition.",
        ]
        return Table(self.title, [*columns, "geometric mean"], list(rows.values()), notes)

    def plot(self) -> Figure:
        """The table as a picture: a panel for each condition, a row for each method, mean and range of the seeds."""
        from matplotlib.figure import Figure
        from matplotlib.ticker import LogLocator, NullFormatter, StrMethodFormatter

        from ..runtime.results.plotting import COLOURS

        names = list(dict.fromkeys(name for comparison in self.comparisons.values() for name in comparison.results))
        figure = Figure(figsize=(2.0 + 1.5 * len(self.comparisons), 1.5 + 0.22 * len(names)), layout="constrained")
        panels = figure.subplots(1, len(self.comparisons), sharex=True, sharey=True, squeeze=False)[0]
        marks = {
            "fastest, or behind it by what may be noise": {"color": COLOURS[0], "marker": "o"},
            "clearly slower, or not there with every seed": {"color": COLOURS[0], "marker": "o", "fillstyle": "none"},
            "runs that did not get there": {"color": COLOURS[1], "marker": "x"},
        }
        good, bad, never = marks.values()
        for axes, (condition, comparison) in zip(panels, self.comparisons.items()):
            verdicts = comparison.verdicts()
            for row, name in enumerate(names):
                times = comparison.to_target(name)
                reached = [seconds for seconds in times if math.isfinite(seconds)]
                if reached:
                    axes.plot([min(reached), max(reached)], [row, row], color=COLOURS[0], linewidth=1)
                    axes.plot(statistics.fmean(reached), row, **(good if is_good(verdicts.get(name)) else bad))
                if len(reached) < len(times):
                    axes.plot(comparison.longest(), row, **never)
            axes.set(xscale="log", xlabel=comparison.aim())
            axes.set_title(condition.replace(", ", "\n"))
            axes.xaxis.set_major_locator(LogLocator(subs=(1, 3)))
            axes.xaxis.set_major_formatter(StrMethodFormatter("{x:g}"))
            axes.xaxis.set_minor_formatter(NullFormatter())
            axes.grid(axis="x", linewidth=0.4)
        panels[0].set_yticks(range(len(names)), names)
        panels[0].set_ylim(len(names) - 0.5, -0.5)
        handles = [panels[0].plot([], [], linestyle="", **mark)[0] for mark in marks.values()]
        figure.legend(handles, marks, loc="outside upper left", ncols=3)
        return figure

    def rows(self) -> list[dict[str, Any]]:
        """One flat dict a run, as `Comparison.rows`, with its condition."""
        return [{"condition": name, **row} for name, own in self.comparisons.items() for row in own.rows()]

    def summary(self) -> dict[str, dict[str, dict[str, Any]]]:
        """{method: {condition: its learning rate, and for each seed the time to the target and the final score}}."""
        found: dict[str, dict[str, dict[str, Any]]] = {}
        for condition, comparison in self.comparisons.items():
            for name, runs in comparison.results.items():
                found.setdefault(name, {})[condition] = {
                    "lr": runs[0].settings["lr"] if runs else None,
                    "seconds_to_target": finite(comparison.to_target(name)),
                    "final_score": [run.score for run in runs],
                }
        return found

    def to_csv(self, path: str | Path) -> Path:
        """Write `rows`: a line for each run."""
        return write_csv(path, self.rows())

    def to_json(self, path: str | Path) -> Path:
        """Write arguments, machine and all results as JSON."""
        plain = {
            "arguments": self.arguments,
            "machine": machine(),
            "notes": self.notes,
            "comparisons": [comparison.to_dict() for comparison in self.comparisons.values()],
        }
        path = Path(path)
        path.write_text(json.dumps(plain, indent=1, allow_nan=False), encoding="utf-8")
        return path


def is_good(verdict: str | None) -> bool:
    """Whether a method is the best, or behind it by no more than noise."""
    return verdict is not None and verdict.startswith(("fastest", "best", "unclear"))


def sweep(
    task: Task,
    methods: Sequence[Method] | Mapping[str, Method],
    conditions: Mapping[str, Mapping[str, Any]],
    *,
    title: str | None = None,
    into: Sweep | None = None,
    finished: Callable[[Comparison], None] = lambda comparison: None,
    **options: Any,
) -> Sweep:
    """Compare the methods under each condition.

    Args:
        conditions: {name: arguments of `compare` that differ}, such as ``{"slow": {0: 4.0}}``, ``{"link": Link(1.0)}``
            or ``{"task": task.skewed(1.0)}``.
        into: a sweep to fill, so that an interrupted one keeps what was finished.
        finished: called with each comparison.
        options: arguments of `compare` that are common to all; ``target`` must be given, here or by each condition.
    """
    for changed in (options, *conditions.values()):
        for name in changed:
            choose("argument", name, inspect.signature(compare).parameters)
    if any({**options, **changed}.get("target") is None for changed in conditions.values()):
        raise ArgumentError("a sweep compares times to a target: give target=")
    filled = Sweep(title or task.name) if into is None else into
    for name, changed in conditions.items():
        given = {"task": task, "methods": methods, **options, **changed}
        comparison = given.setdefault("into", Comparison(f"{given['task'].name}: {name}", {}, given.get("target")))
        filled.comparisons[name] = comparison
        compare(**given)
        finished(comparison)
    return filled
