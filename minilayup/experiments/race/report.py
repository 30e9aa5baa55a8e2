"""The `minilayup race` report: one HTML page with the results, learning curves, timelines and staleness."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from html import escape
from pathlib import Path
from statistics import fmean

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator, PercentFormatter

from ...runtime.results import plotting
from ...runtime.results.result import Result
from ...runtime.results.table import Table
from ...runtime.results.trace import Event
from ..comparison import COLUMN_LEGEND, Comparison
from ..findings import CONDITION_LABELS, describe_race, tabulate_race
from ..sweep import Sweep

WIDTH = 10.4  # Inches.
DEFAULT_TITLE = "Race: synchronous SGD, Hogwild!, PD-ASGD and LayUp"
EVENT_LABELS = {"forward": "forward", "backward": "backward", "write": "update", "put": "send"}

# Updates and sends are too short for a bar, so they are drawn as ticks at this offset from the center of a lane.
TICK_OFFSETS = {"write": 0.37, "put": -0.37}

STYLE = """
:root { color-scheme: light dark; --ink: #1b1b1b; --paper: #ffffff; --line: #767676; }
@media (prefers-color-scheme: dark) { :root { --ink: #ececec; --paper: #111111; --line: #8a8a8a; } }
body { font: 1rem/1.5 system-ui, sans-serif; color: var(--ink); background: var(--paper); max-width: 72rem;
       margin: 2rem auto; padding: 0 1rem; }
figure { margin: 1.5rem 0; } figure svg { display: block; max-width: 100%; height: auto; }
figcaption { font-size: .85rem; margin-top: .3rem; }
.wide { overflow-x: auto; } table { border-collapse: collapse; font-variant-numeric: tabular-nums; }
caption { text-align: left; font-weight: 600; padding-bottom: .4rem; }
table { font-size: .85rem; }
thead th { vertical-align: bottom; white-space: normal; max-width: 7.5rem; }
th, td { padding: .25rem .5rem; border-bottom: 1px solid var(--line); text-align: right; }
td, tbody th { white-space: nowrap; }
th:first-child { text-align: left; }
h1 { font-size: 1.6rem; margin-top: 2.5rem; }
.answer { font-weight: 600; }
summary { cursor: pointer; font-weight: 600; }
.minilayup-living .line { display: none; } /* Only lessons need the State line of a figure. */
"""


def curves(comparison: Comparison) -> str:
    """Plot each method's test score against time and against samples, and return the plot as inline SVG.

    LayUp is the thick line. The score axis fits the last 80% of each run, where the methods are close together.
    In a notebook, display it with ``IPython.display.HTML(curves(comparison))``.
    """
    comparison = _order_for_plots(comparison)
    metric = comparison.first_run.metric
    with plotting.use_style():
        figure = Figure(figsize=(WIDTH, 3.8), layout="constrained")
        left, right = figure.subplots(1, 2, sharey=True, width_ratios=(3, 2))
        for axes, x in ((left, "seconds"), (right, "samples")):
            comparison.plot(x, axes)
            axes.legend().remove()  # The panels share one legend.
            axes.ignore_existing_data_limits = True
            for line, runs in zip(axes.lines, comparison.completed.values()):
                axes.update_datalim(line.get_path().vertices[-9:])
                if _is_layup(runs):
                    line.set(linewidth=3, markersize=6, zorder=3)
        for axes in (left, right):
            axes.set_xlim(left=0)
            axes.locator_params(nbins=6, steps=[1, 2, 5])
        if metric == "accuracy":
            left.yaxis.set_major_formatter(PercentFormatter(1))
        right.set_ylabel("")
        figure.legend(*left.get_legend_handles_labels(), loc="outside upper left", ncols=5)

    spec = ".1%" if metric == "accuracy" else ".4g"
    scores = [f"{name} {fmean(run.score for run in runs):{spec}}" for name, runs in comparison.completed.items()]
    description = f"{comparison.title}. Test {metric} against time and samples. Final {metric}: {', '.join(scores)}"
    return plotting.render(figure, description)


def _is_layup(runs: list[Result]) -> bool:
    return runs[0].method.startswith("LayUp")


def _order_for_plots(comparison: Comparison) -> Comparison:
    """Give LayUp the first style, a solid blue line, and single-worker SGD the last."""
    items = sorted(comparison.completed.items(), key=lambda item: (not _is_layup(item[1]), item[1][0].threads == 1))
    return replace(comparison, results=dict(items))


def plot_staleness(comparison: Comparison) -> str:
    """Plot the staleness distribution of each method's first run, and return the plot as inline SVG."""
    first_runs = {name: run for name, run in _order_for_plots(comparison)._first_runs.items() if run.trace.on}
    figure = Figure(figsize=(0.6 * WIDTH, 3.2), layout="constrained")
    axes = figure.subplots()
    for index, (name, run) in enumerate(first_runs.items()):
        histogram = run.staleness()
        taus = range(max(histogram, default=0) + 1)
        fractions = [histogram[tau] / histogram.total() for tau in taus]
        plotting.draw_curve(axes, index, taus, fractions, markersize=6, label=name)

    axes.set_xlabel("staleness τ (updates to the layer since the forward pass)")
    axes.set_ylabel("fraction of updates")
    axes.xaxis.set_major_locator(MaxNLocator(integer=True, min_n_ticks=1))
    figure.legend(loc="outside right upper")
    means = ", ".join(f"{name} {run.trace.mean_staleness():.2f}" for name, run in first_runs.items())
    return plotting.render(figure, f"{comparison.title}. Staleness distribution. Mean staleness: {means}")


def plot_timelines(runs: Mapping[str, Result], batches: float = 4.0) -> str:
    """Plot each thread's forward passes, backward passes, updates and sends in the middle of its run.

    Args:
        runs: One run per method. Runs without trace events are skipped.
        batches: Length of the shared time axis, in batches per worker of the slowest method.

    Returns:
        The plot as inline SVG, or "" if no run has trace events.
    """
    runs = {name: run for name, run in runs.items() if run.trace.events()}
    if not runs:
        return ""

    duration = batches * max(map(_seconds_per_batch, runs.values()))
    threads = sum(run.threads for run in runs.values())
    figure = Figure(figsize=(WIDTH, 1.0 + 0.3 * threads + 0.15 * len(runs)), layout="constrained")
    axes = figure.subplots()

    first_lane = 0.0
    lane_labels = {}
    backward_counts = []
    for name, run in runs.items():
        events = run.trace.events()
        run_start = events[0].start
        run_end = max(event.end for event in events)
        start = max(run_start, min((run_start + run_end) / 2, run_end - duration))
        visible = [event for event in events if event.end > start and event.start < start + duration]
        _draw_events(axes, visible, first_lane, start)

        for index, program in enumerate(run.trace.programs):
            lane_labels[first_lane + index] = f"{name}  {program.group} {program.index}"
        first_lane += run.threads + 0.5
        backward_counts.append(f"{name} {sum(event.kind == 'backward' for event in visible)}")

    unit = next(iter(runs.values())).unit_label
    axes.set_yticks(list(lane_labels), list(lane_labels.values()))
    axes.set(ylim=(first_lane - 0.9, -0.6), xlim=(0, duration), xlabel=f"time ({unit})")
    handles = {label: handle for handle, label in zip(*axes.get_legend_handles_labels())}
    unique_handles = [handles[label] for label in EVENT_LABELS.values() if label in handles]
    axes.legend(
        handles=unique_handles, ncols=4, loc="lower right", bbox_to_anchor=(1, 1), borderaxespad=0.2, markerscale=1.5
    )
    description = f"Timelines of {threads} threads over {duration:.3g} {unit}."
    return plotting.render(figure, f"{description} Backward passes through a layer: {', '.join(backward_counts)}")


def _seconds_per_batch(run: Result) -> float:
    batches = max(1, run.samples / int(run.settings["batch_size"]))
    return run.workers * run.seconds / batches


def _draw_events(axes: Axes, events: list[Event], first_lane: float, start: float) -> None:
    """Draw a run's trace events with one lane per thread and times relative to ``start``."""
    for (kind, label), color in zip(EVENT_LABELS.items(), plotting.COLORS):
        selected = [event for event in events if event.kind == kind]
        if not selected:
            continue
        ys = [first_lane + event.program + TICK_OFFSETS.get(kind, 0) for event in selected]
        xs = [event.start - start for event in selected]
        if kind in TICK_OFFSETS:
            axes.scatter(xs, ys, s=20, marker="|", color=color, label=label)
        else:
            ends = [event.end - start for event in selected]
            hatch = "///" if kind == "forward" else ""
            plotting.draw_spans(axes, zip(ys, xs, ends), 0.5, facecolor=color, hatch=hatch, label=label, linewidth=0)


def render_page(race: Sweep, opening: str = "", title: str = DEFAULT_TITLE) -> str:
    """Render the `minilayup race` report as an HTML document.

    Args:
        race: The runs of the full race.
        opening: HTML about the preview, which follows the curves of the full race.
        title: Heading of the section on the full race.
    """
    comparisons = {condition: comparison for condition, comparison in race.comparisons.items() if comparison.completed}
    parts = [f"<h1>{escape(title)}</h1>", f'<div class="answer">{render_paragraphs(describe_race(race))}</div>']
    if "equal" in comparisons and comparisons.keys() <= CONDITION_LABELS.keys():
        parts.append(_render_table(tabulate_race(race)))
    parts.append(render_paragraphs(race.notes))
    for condition, comparison in comparisons.items():
        parts.append(f"<h2>{escape(CONDITION_LABELS.get(condition, condition))}</h2>")
        parts.append(_render_figure(curves(comparison), "Lines show the mean over seeds, and bands show the range."))

    body = "\n".join([*parts, opening, _render_details(race, comparisons.values())])
    head = '<meta charset="utf-8"><meta name="viewport" content="width=device-width"><title>minilayup race</title>'
    return f'<!doctype html>\n<html lang="en"><head>{head}<style>{STYLE}</style></head><body>\n{body}\n</body></html>\n'


def _render_details(race: Sweep, comparisons: Iterable[Comparison]) -> str:
    """Render the report's collapsed section: the settings, and each condition's table, timelines and staleness."""
    settings = ", ".join(f"{key}={value}" for key, value in race.arguments.items() if value is not None)
    parts = [
        "<details><summary>Full tables, thread timelines and staleness</summary>",
        render_paragraphs([f"Settings: {settings}.", COLUMN_LEGEND]),
    ]
    for comparison in comparisons:
        timelines = plot_timelines(comparison._first_runs)
        parts.append(_render_table(comparison._tabulate()))
        if not any(run.trace.on for run in comparison._first_runs.values()):
            continue
        parts += [
            _render_figure(timelines, "Thread activity in the middle of each method's first run. Gaps are idle time."),
            _render_figure(plot_staleness(comparison), "Staleness in each method's first run, over all layers."),
        ]
    return "\n".join([*parts, "</details>"])


def render_paragraphs(texts: Iterable[str]) -> str:
    """Render each text as an escaped HTML paragraph."""
    return "\n".join(f"<p>{escape(text)}</p>" for text in texts)


def _render_table(table: Table) -> str:
    return f'<div class="wide" tabindex="0">{table._repr_html_()}</div>'


def _render_figure(svg: str, caption: str) -> str:
    return f"<figure>{svg}<figcaption>{caption}</figcaption></figure>"


def write(race: Sweep, path: Path, opening: str = "", title: str = DEFAULT_TITLE) -> Path:
    """Write the report from `render_page` to ``path``. Plot labels remain text, so a browser can search them."""
    with plotting.use_style():
        path.write_text(render_page(race, opening, title), encoding="utf-8")
    return path
