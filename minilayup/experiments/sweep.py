"""Comparison of methods under several conditions, such as stragglers, network latency or non-IID shards.

To vary a method's own settings (workers, slack, thread ratio), pass several instances to `minilayup.compare` instead.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Any

lazy from matplotlib.figure import Figure
lazy from matplotlib.ticker import LogLocator, NullFormatter

from ..display.json_output import machine_info, replace_non_finite, write_json
from ..display.table import Table
from ..errors import ArgumentError, check_type
from ..runtime.method import Method
from ..task import Task
from .compare import COMPARE_DEFAULTS, Experiment, choose_defaults
from .comparison import Comparison, format_count, format_times, write_csv
from .options import keep_finished_runs, show_warnings_once
from .significance import SIGNIFICANCE_LEVEL, MethodVerdict, log_time
lazy from ..display.plotting import COLORS

# Arguments that exclude each other. A condition that sets one replaces the shared value of all.
ALTERNATIVES = ({"rule", "optimizer"}, {"samples", "epochs"}, {"lr", "rates", "configurations"})

TABLE_NOTE = (
    f"* Fastest, or not significantly slower (p >= {SIGNIFICANCE_LEVEL}, paired by seed). In the geometric mean, a run "
    "that missed the target counts with the duration of the longest run under the same condition."
)
COMPETITIVE = "fastest, or not significantly slower"
BEHIND = "significantly slower, or some runs missed"
MISSED = "runs that missed the target"
UNRANKED = "not ranked"
BOUNDED = "upper bound"


@dataclass
class Sweep:
    """The result of `minilayup.sweep`: one comparison of the same methods per condition.

    Attributes:
        title: Description of the experiment.
        comparisons: The comparisons by condition name.
        arguments: Settings needed to reproduce the sweep.
        notes: Remarks that apply to all conditions.
    """

    title: str
    comparisons: dict[str, Comparison] = field(default_factory=dict)
    arguments: dict[str, Any] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)

    @property
    def finished(self) -> list[str]:
        """Descriptions of the finished runs, one per condition and method."""
        return [
            f"{comparison.title}: {name}, {format_count(len(runs), 'seed')}"
            for comparison in self.comparisons.values()
            for name, runs in comparison.completed.items()
        ]

    def _list_methods(self) -> list[str]:
        return list(dict.fromkeys(name for comparison in self.comparisons.values() for name in comparison.results))

    def table(self) -> Table:
        """Tabulate each method's time to target score under each condition, and the geometric mean over conditions."""
        verdicts = {condition: comparison.rank() for condition, comparison in self.comparisons.items()}
        rows = []
        for name in self._list_methods():
            cells = []
            log_times = []
            for condition, comparison in self.comparisons.items():
                is_competitive = _classify_time(comparison, name, verdicts[condition]) == COMPETITIVE
                cells.append(comparison.reached(name) + " *" * is_competitive)
                longest = comparison.longest()
                times = [min(seconds, longest) for seconds in comparison.to_target(name)]
                log_times.append(log_time(fmean(times)) if times else math.nan)
            is_bound = any(comparison.has_upper_bound(name) for comparison in self.comparisons.values())
            rows.append([name, *cells, "–" if is_bound else format_times([math.exp(fmean(log_times))])])

        headings = [f"{condition}: {comparison.aim()}" for condition, comparison in self.comparisons.items()]
        columns = ["method", *headings, "geometric mean"]
        notes = [*self.notes]
        for comparison in self.comparisons.values():
            notes += [*comparison.list_bound_notes(), *comparison.describe_unused_link()]
        for condition, comparison in self.comparisons.items():
            sentences = [*comparison._describe_limits(), *comparison.list_non_finite_notes()]
            notes += [f"{condition}: {sentence}" for sentence in sentences]
        return Table(self.title, columns=columns, rows=rows, notes=[*dict.fromkeys(notes), TABLE_NOTE])

    def plot(self) -> Figure:
        """Plot each method's time to target score as mean and range over seeds, with one panel per condition."""
        names = self._list_methods()
        figure = Figure(figsize=(2.0 + 1.5 * len(self.comparisons), 2.0 + 0.22 * len(names)), layout="constrained")
        (panels,) = figure.subplots(1, len(self.comparisons), sharex=True, sharey=True, squeeze=False)
        styles: dict[str, dict[str, Any]] = {
            COMPETITIVE: {"color": COLORS[0], "marker": "o"},
            BEHIND: {"color": COLORS[0], "marker": "o", "fillstyle": "none"},
            MISSED: {"color": COLORS[1], "marker": "x"},
            UNRANKED: {"color": "gray", "marker": "s"},
            BOUNDED: {"color": "gray", "marker": "<"},
        }
        legend = {}

        for axes, (condition, comparison) in zip(panels, self.comparisons.items()):
            verdicts = comparison.rank()
            for row, name in enumerate(names):
                times = comparison.to_target(name)
                reached = [seconds for seconds in times if 0 < seconds < math.inf]  # A log scale cannot show 0.
                if reached:
                    label = _classify_time(comparison, name, verdicts)
                    if label != BOUNDED:
                        axes.plot([min(reached), max(reached)], [row, row], color=styles[label]["color"], linewidth=1)
                    (legend[label],) = axes.plot(fmean(reached), row, linestyle="", **styles[label])
                if math.inf in times:
                    (legend[MISSED],) = axes.plot(comparison.longest(), row, linestyle="", **styles[MISSED])

            axes.set(xscale="log", xlabel=comparison.aim())
            axes.set_title(condition.replace(", ", "\n"))
            axes.xaxis.set_major_locator(LogLocator(subs=(1, 3)))
            axes.xaxis.set_major_formatter("{x:g}")
            axes.xaxis.set_minor_formatter(NullFormatter())
            axes.grid(axis="x", linewidth=0.4)

        first_panel = panels[0]
        first_panel.set_yticks(range(len(names)), names)
        first_panel.set_ylim(len(names) - 0.5, -0.5)
        figure.legend(legend.values(), legend.keys(), loc="outside upper left", ncols=(len(panels) + 1) // 2)
        return figure

    def rows(self) -> list[dict[str, Any]]:
        """Return one flat dictionary per run, as `Comparison.rows` does, with an additional "condition" key."""
        return [
            {"condition": condition, **row}
            for condition, comparison in self.comparisons.items()
            for row in comparison.rows()
        ]

    def summary(self) -> dict[str, dict[str, dict[str, Any]]]:
        """Return the sweep's main results as nested dicts, indexed [method][condition].

        Each entry has the learning rate "lr" and two lists with one value per seed: "seconds_to_target" and
        "final_score". The key "has_upper_bound" is present if `Comparison.has_upper_bound` is true.
        """
        by_method: dict[str, dict[str, dict[str, Any]]] = {}
        for condition, comparison in self.comparisons.items():
            for name, runs in comparison.results.items():
                by_method.setdefault(name, {})[condition] = {
                    "lr": runs[0].settings["lr"] if runs else None,
                    "seconds_to_target": replace_non_finite(comparison.to_target(name)),
                    "final_score": [run.score for run in runs],
                }
                if comparison.has_upper_bound(name):
                    by_method[name][condition]["has_upper_bound"] = True
        return by_method

    def to_csv(self, path: str | Path) -> Path:
        """Write a CSV file with one line per run and return its path."""
        return write_csv(path, self.rows())

    def to_json(self, path: str | Path) -> Path:
        """Write the arguments, a description of the machine and all results to a JSON file and return its path."""
        content = {
            "arguments": self.arguments,
            "machine": machine_info(),
            "notes": self.notes,
            "comparisons": [comparison.to_dict() for comparison in self.comparisons.values()],
        }
        return write_json(path, content)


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
    """Compare methods under several conditions, as `minilayup.compare` does. All are checked before any runs.

    Args:
        task: The model, data and loss.
        methods: A list of methods, or ``{name: method}`` to choose their display names.
        conditions: For each condition name, the arguments of `compare` to override, such as ``{"slow": {0: 4.0}}``,
            ``{"link": Link(1.0)}``, ``{"optimizer": torch.optim.Adam}`` or ``{"task": task.skewed(1.0)}``.
        title: Title of the sweep. Defaults to the task's name.
        into: A sweep to fill in place, so that finished runs survive an exception.
        finished: Callback that receives each completed comparison.
        **options: Arguments of `compare` for all conditions. ``target`` is required, here or in every condition.
    """
    with show_warnings_once():
        shared = {"task": task, "methods": methods, **options}
        experiments = {name: _make_experiment(name, shared, overrides) for name, overrides in conditions.items()}
        for name, experiment in experiments.items():
            experiment.check(prefix=f"Condition {name!r}, ")

        result = Sweep(title or task.name) if into is None else into
        with keep_finished_runs(result, result.comparisons.values(), is_stored=bool(into or options.get("cache"))):
            for name, experiment in experiments.items():
                result.comparisons[name] = experiment.comparison
                finished(experiment.run())
    return result


def _make_experiment(condition: str, shared: Mapping[str, Any], overrides: Mapping[str, Any]) -> Experiment:
    """Combine the arguments for all conditions with those of one condition."""
    check_type(f"conditions[{condition!r}]", overrides, Mapping, "a dict of arguments, such as {'lr': 0.1}")
    given = {name for name, value in overrides.items() if value is not None}
    replaced = {name for pair in ALTERNATIVES if pair & given for name in pair}
    kept = {name: value for name, value in shared.items() if name not in replaced}
    arguments = {**kept, **overrides}
    arguments = {**COMPARE_DEFAULTS, **choose_defaults(**arguments), **arguments}

    experiment = Experiment(**arguments)
    if arguments["target"] is None:
        raise ArgumentError(
            f"Condition {condition!r} has no target score, but a sweep compares times to one. Pass target=."
        )
    if arguments["into"] is None and arguments["title"] is None:
        experiment.comparison.title = f"{experiment.task.name}: {condition}"
    return experiment


def _classify_time(comparison: Comparison, name: str, verdicts: Mapping[str, MethodVerdict]) -> str:
    """Return the legend entry for a method's time to the target, given the result of `Comparison.rank`."""
    if comparison.has_upper_bound(name):
        return BOUNDED
    if not comparison.has_reached_target(name):
        return BEHIND
    verdict = verdicts.get(name)
    if verdict is None or not verdict.by_time:
        return UNRANKED
    return BEHIND if verdict.is_behind else COMPETITIVE
