"""The `minilayup race` report: one HTML page with the results, learning curves, timelines and staleness."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from html import escape
from statistics import fmean
from typing import Any

from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator, PercentFormatter

from ...display import plotting
from ...display.table import Table
from ...runtime.scheduling.trace import TraceEvent
from ...trainer.results.result import Result
from ..comparison import COLUMN_LEGEND, Comparison
from ..sweep import Sweep
from .verdict import RULE, STRAGGLER_NOTE, TABLE_NOTE, Standings, describe_race, judge_race

WIDTH = 10.4  # Inches, for two panels side by side.
PANEL_WIDTH = 4.0  # Inches. On a page of 390 pixels, the labels of such a plot are still 12 pixels high.

BLUE, ORANGE, GREEN, PINK, GRAY = plotting.COLORS
BAR_STYLES: dict[str, dict[str, Any]] = {
    "forward": {"label": "forward", "height": 0.5, "facecolor": BLUE, "hatch": "///"},
    "backward": {"label": "backward", "height": 0.5, "facecolor": ORANGE},
    "slowed": {"label": "straggler's delay", "height": 0.2, "facecolor": GRAY},
}
# Updates and sends are too short for a bar, so they are drawn as ticks, at an offset from the center of a lane.
TICK_STYLES = {"write": ("update", GREEN, 0.37), "put": ("send", PINK, -0.37)}

TIME_CAPTION = (
    "The rows at the top mark when each run first reached the target, and the geometric mean, which is the time in the "
    "table. Lines show the mean of the runs that give the final accuracy, and bands show their range."
)
SAMPLES_CAPTION = "The same runs against samples. This ignores how long a sample takes, so it does not show the winner."
TIMELINE_CAPTION = (
    "Thread activity in the middle of each method's first run. In a gap, a thread waits for other threads, updates "
    "weights or loads a batch. On the wall clock, both gaps and passes can include a wait for a core."
)
DELAY_CAPTION = " A thin gray bar is the delay that makes the straggler slow. It does not count as waiting."
DETAILS_NOTE = (
    "These tables do not rank the methods. They show arithmetic means, also for methods that missed the target in some "
    "runs, and the samples per second up to the end of each run. Only runs that train to the end give a final accuracy."
)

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
thead th { vertical-align: bottom; white-space: normal; max-width: 9rem; }
th, td { padding: .25rem .5rem; border-bottom: 1px solid var(--line); text-align: right; }
td, tbody th { white-space: nowrap; }
th:first-child { text-align: left; }
h1 { font-size: 1.6rem; margin-top: 2.5rem; }
.answer { font-weight: 600; }
p { overflow-wrap: anywhere; }
.wide { margin: 1rem 0; }
.plots { display: grid; grid-template-columns: repeat(auto-fill, minmax(min(100%, 24rem), 1fr)); column-gap: 2rem; }
.plots figure { max-width: 30rem; } .plots svg { max-width: none !important; }
/* Where a table's columns would not fit, each row becomes a block, and each cell shows its heading. */
@media (max-width: 72rem) {
  .stacks :is(table, caption, tbody) { display: block; } .stacks thead { display: none; }
  .stacks tr { display: grid; grid-template-columns: repeat(auto-fill, minmax(6.8rem, 1fr)); gap: .2rem .5rem;
               padding: .5rem 0; border-top: 1px solid var(--line); }
  .stacks :is(th, td) { padding: 0; border: 0; text-align: left; white-space: normal; }
  .stacks th { grid-column: 1 / -1; }
  .stacks td::before { content: attr(data-column); display: block; font-size: .75rem; opacity: .75; }
}
summary { cursor: pointer; font-weight: 600; }
.minilayup-living .line { display: none; } /* Only lessons need the State line of a figure. */
"""


def curves(comparison: Comparison, panels: Sequence[str] = ("seconds", "samples")) -> str:
    """Plot each method's test score against time and against samples, and return the plot as inline SVG.

    In a notebook, display it with ``IPython.display.HTML(curves(comparison))``.

    Args:
        comparison: The runs to plot.
        panels: The horizontal axis of each panel. A single panel fits a narrow page.
    """
    comparison = _order_for_plots(comparison)
    metric = comparison.first_run.metric
    width, legend_columns = (WIDTH, 5) if len(panels) > 1 else (PANEL_WIDTH, 2)
    with plotting.use_style():
        figure = Figure(figsize=(width, 4.8), layout="constrained")
        figure.subplots(1, len(panels))
        for axes, x in zip(figure.axes, panels):
            comparison.plot(x, axes).legend().remove()  # The panels share one legend.
            if axes.get_xscale() == "linear":
                axes.locator_params("x", nbins=5, steps=[1, 2, 5])
            if metric == "accuracy":
                axes.yaxis.set_major_formatter(PercentFormatter(1))
        figure.legend(*axes.get_legend_handles_labels(), loc="outside upper left", ncols=legend_columns)

    spec = ".1%" if metric == "accuracy" else ".4g"
    means = {name: fmean(run.score for run in comparison._list_final_runs(name)) for name in comparison.completed}
    scores = [f"{name} {mean:{spec}}" for name, mean in means.items()]
    description = f"{comparison.title}. Test {metric} against {' and '.join(panels).replace('seconds', 'time')}."
    return plotting.render(figure, f"{description} Final {metric}: {', '.join(scores)}")


def _order_for_plots(comparison: Comparison) -> Comparison:
    """Give LayUp the first style, a solid blue line, and single-worker SGD the last."""
    runs = comparison._first_runs
    names = sorted(runs, key=lambda name: (not runs[name].method.startswith("LayUp"), runs[name].threads == 1))
    return replace(comparison, results={name: comparison.results[name] for name in names})


def plot_staleness(comparison: Comparison) -> str:
    """Plot the staleness distribution of each method's first run, and return the plot as inline SVG."""
    first_runs = {name: run for name, run in _order_for_plots(comparison)._first_runs.items() if run.trace.on}
    figure = Figure(figsize=(PANEL_WIDTH, 3.6), layout="constrained")
    axes = figure.subplots()
    for index, (name, run) in enumerate(first_runs.items()):
        histogram = run.staleness()
        taus = range(max(histogram, default=0) + 1)
        fractions = [histogram[tau] / histogram.total() for tau in taus]
        plotting.draw_curve(axes, index, taus, fractions, markersize=6, label=name)

    axes.set_xlabel("staleness τ (updates since the forward pass)")
    axes.set_ylabel("fraction of updates")
    axes.xaxis.set_major_locator(MaxNLocator(integer=True, min_n_ticks=1))
    figure.legend(loc="outside upper left", ncols=2)
    means = ", ".join(f"{name} {run.trace.mean_staleness():.2f}" for name, run in first_runs.items())
    return plotting.render(figure, f"{comparison.title}. Staleness distribution. Mean staleness: {means}")


def plot_timelines(runs: Mapping[str, Result], batches: float = 3.0) -> str:
    """Plot each thread's passes, updates, sends and delays as a straggler in the middle of its run.

    Args:
        runs: One run per method. Runs without trace events are skipped.
        batches: Length of the shared time axis, in batches per worker of the slowest method.

    Returns:
        The plot as inline SVG, or "" if no run has trace events.
    """
    runs = {name: run for name, run in runs.items() if run.trace.events()}
    if not runs:
        return ""

    duration = min(batches * max(map(_seconds_per_batch, runs.values())), *(run.seconds for run in runs.values()))
    threads = [run.threads for run in runs.values()]
    figure = Figure(figsize=(PANEL_WIDTH, 1.1 + 0.3 * (sum(threads) + len(runs))), layout="constrained")
    figure.subplots(len(runs), sharex=True, height_ratios=threads)

    handles: dict[object, Artist] = {}
    backward_counts = []
    for axes, (name, run) in zip(figure.axes, runs.items()):
        events = list(_separate_delays(run))
        run_start = events[0].start
        run_end = max(event.end for event in events)
        start = max(run_start, min((run_start + run_end) / 2, run_end - duration))
        visible = [event for event in events if event.end > start and event.start < start + duration]
        _draw_events(axes, visible, start)

        axes.set_yticks(range(run.threads), [f"{program.group} {program.index}" for program in run.trace.programs])
        axes.set(title=name, ylim=(run.threads - 0.4, -0.6), xlim=(0, duration))
        handles |= {handle.get_label(): handle for handle in axes.collections}
        backward_counts.append(f"{name} {sum(event.kind == 'backward' for event in visible)}")

    axes.set_xlabel(f"time ({run.unit_label})")
    axes.locator_params(axis="x", nbins=4)
    figure.legend(handles=handles.values(), ncols=3, loc="outside upper left", columnspacing=1, handlelength=1.2)
    description = f"Timelines of {sum(threads)} threads over {duration:.3g} {run.unit_label}."
    return plotting.render(figure, f"{description} Backward passes through a layer: {', '.join(backward_counts)}")


def _seconds_per_batch(run: Result) -> float:
    batches = max(1, run.samples / int(run.settings["batch_size"]))
    return run.workers * run.seconds / batches


def _separate_delays(run: Result) -> Iterator[TraceEvent]:
    """Yield a run's events, with a straggler's delay as "slowed" events on either clock.

    The wall clock records the delay after each pass. The virtual clock stretches each layer's part of the pass instead.
    """
    stretches = run.settings["slow"] if run.unit == "virtual s" else {}
    for event in run.trace.events():
        factor = stretches.get(str(event.worker))
        if factor and event.kind in ("forward", "backward"):
            computed = event.start + (event.end - event.start) / factor
            yield event._replace(end=computed)
            yield event._replace(kind="slowed", start=computed)
        else:
            yield event


def _draw_events(axes: Axes, events: list[TraceEvent], start: float) -> None:
    """Draw a run's trace events with one lane per thread and times relative to ``start``."""
    for kind, style in BAR_STYLES.items():
        if spans := [(event.program, event.start - start, event.end - start) for event in events if event.kind == kind]:
            plotting.draw_spans(axes, spans, linewidth=0, **style)
    for kind, (label, color, offset) in TICK_STYLES.items():
        if ticks := [(event.start - start, event.program + offset) for event in events if event.kind == kind]:
            xs, ys = zip(*ticks)
            axes.scatter(xs, ys, s=20, marker="|", color=color, label=label)


@plotting.use_style()
def render_page(race: Sweep, title: str = "Race", opening: str = "") -> str:
    """Render the `minilayup race` report as an HTML document. Plot labels remain text, so a browser can search them.

    Args:
        race: The runs of the full race.
        title: Heading of the section on the full race.
        opening: HTML about the preview, which follows the curves of the full race.
    """
    conditions = judge_race(race)
    finished = [standings for standings in conditions if standings.contest.completed]
    parts = [
        f"<h1>{escape(title)}</h1>",
        render_paragraphs([STRAGGLER_NOTE]),
        f'<div class="answer">{render_paragraphs(describe_race(conditions))}</div>',
        render_paragraphs([RULE, *race.notes]),
        render_tables(conditions),
    ]
    for standings in finished:
        plots = [(curves(standings.contest, ["seconds"]), TIME_CAPTION)]
        plots.append((curves(standings.contest, ["samples"]), SAMPLES_CAPTION))
        parts.append(f"<h2>{standings.label}</h2>{_render_plots(plots)}")

    body = "\n".join([*parts, opening, _render_details(race, [standings.contest for standings in finished])])
    head = '<meta charset="utf-8"><meta name="viewport" content="width=device-width"><title>minilayup race</title>'
    return f'<!doctype html>\n<html lang="en"><head>{head}<style>{STYLE}</style></head><body>\n{body}\n</body></html>\n'


def _render_details(race: Sweep, comparisons: Iterable[Comparison]) -> str:
    """Render the report's collapsed section: the settings, and each condition's table, timelines and staleness."""
    settings = ", ".join(f"{key}={value}" for key, value in race.arguments.items() if value is not None)
    parts = [
        "<details><summary>Full tables, thread timelines and staleness</summary>",
        render_paragraphs([f"Settings: {settings}.", DETAILS_NOTE, COLUMN_LEGEND]),
    ]
    for comparison in comparisons:
        parts.append(_render_table(comparison._tabulate()))
        if comparison.first_run.trace.on:
            timeline_caption = TIMELINE_CAPTION + (DELAY_CAPTION if comparison.first_run.settings["slow"] else "")
            plots = [
                (plot_timelines(comparison._first_runs), timeline_caption),
                (plot_staleness(comparison), "Staleness in each method's first run, over all layers."),
            ]
            parts.append(_render_plots(plots))
    return "\n".join([*parts, "</details>"])


def render_tables(conditions: Iterable[Standings]) -> str:
    """Render the table of each condition that has a finished run, and a note on their columns."""
    tables = [_render_table(standings.tabulate()) for standings in conditions if standings.contest.completed]
    return "\n".join([*tables, render_paragraphs([TABLE_NOTE])]) if tables else ""


def render_paragraphs(texts: Iterable[str]) -> str:
    """Render each text as an escaped HTML paragraph."""
    return "\n".join(f"<p>{escape(text)}</p>" for text in texts)


def _render_table(table: Table) -> str:
    return f'<div class="wide stacks" tabindex="0">{table._repr_html_()}</div>'


def _render_plots(plots: Iterable[tuple[str, str]]) -> str:
    """Render pairs of an SVG and its caption side by side, or below each other on a narrow page."""
    figures = "".join(f"<figure>{svg}<figcaption>{caption}</figcaption></figure>" for svg, caption in plots if svg)
    return f'<div class="plots">{figures}</div>'
