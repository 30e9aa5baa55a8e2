"""A race as one HTML page that opens offline: who did what when, curves, tables and staleness."""

from __future__ import annotations

import html
from collections.abc import Mapping
from pathlib import Path

import matplotlib
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from ...runtime.results import plotting as picture
from ...runtime.results.result import Result
from ..comparison import Comparison
from ..glance import at_a_glance
from ..sweep import Sweep

WIDTH = 10.4  # inches
KINDS = dict(zip(("forward", "backward", "write", "put"), zip(picture.COLOURS, ("///", "", "", ""))))

MARKS = {"write": 0.37, "put": -0.37}  # how far from the middle of a lane they are drawn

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
summary { cursor: pointer; font-weight: 600; }
.minilayup-living .line { display: none; } /* a report is no lesson: nobody hands its settings on */
"""


def _figure(columns: int, width: float, height: float) -> Figure:
    figure = Figure(figsize=(width, height), layout="constrained")
    figure.subplots(1, columns)
    return figure


def curves(comparison: Comparison) -> str:
    """The score against samples and against seconds, as inline SVG: ``IPython.display.HTML(curves(race))``."""
    finished = {name: runs for name, runs in comparison.results.items() if runs}
    metric = next(runs[0].metric for runs in finished.values())
    with matplotlib.rc_context(picture.STYLE):
        figure = _figure(2, WIDTH, 3.8)
        for axes, x in zip(figure.axes, ("samples", "seconds")):
            comparison.plot(x, axes)
            axes.legend().remove()  # one for both, above
        figure.axes[1].set_ylabel("")
        figure.legend(*figure.axes[0].get_legend_handles_labels(), loc="outside upper left", ncols=5)
    form = ".1%" if metric == "accuracy" else ".4g"
    ends = [f"{name} {sum(run.score for run in runs) / len(runs):{form}}" for name, runs in finished.items()]
    return picture.render(
        figure,
        f"{comparison.title}. {metric.capitalize()} against samples and against seconds. At the end: {', '.join(ends)}",
    )


def staleness(comparison: Comparison) -> str:
    """How stale the writes of each method were, first seed."""
    runs = {name: results[0] for name, results in comparison.results.items() if results and results[0].trace.on}
    figure = _figure(1, 0.6 * WIDTH, 3.2)
    axes = figure.axes[0]
    for k, (name, run) in enumerate(runs.items()):
        histogram = run.staleness()
        total = sum(histogram.values())
        taus = range(max(histogram, default=0) + 1)
        colour, marker, dash = picture.STYLES[k % len(picture.STYLES)]
        shares = [histogram[tau] / total for tau in taus]
        axes.plot(list(taus), shares, color=colour, marker=marker, linestyle=dash, label=name)
    axes.set_xlabel("staleness τ (writes to the layer between read and write)")
    axes.set_ylabel("share of writes")
    axes.xaxis.set_major_locator(MaxNLocator(integer=True, min_n_ticks=1))
    figure.legend(loc="outside right upper")
    means = ", ".join(f"{name} {run.trace.mean_staleness():.2f}" for name, run in runs.items())
    return picture.render(figure, f"{comparison.title}. Staleness of the writes; mean: {means}")


def lanes(runs: Mapping[str, Result], batches: float = 4.0) -> str:
    """What each thread of each method did, in the middle of its run: forward, backward, write, put.

    All are on one time axis, as long as the slowest method takes for so many batches a worker.
    """
    runs = {name: run for name, run in runs.items() if run.trace.events()}
    if not runs:
        return ""
    span = max(batches * r.workers * r.seconds / max(1, r.samples / r.settings["batch_size"]) for r in runs.values())
    threads = sum(run.threads for run in runs.values())
    figure = _figure(1, WIDTH, 1.0 + 0.3 * threads + 0.15 * len(runs))
    axes, row, ticks, said = figure.axes[0], 0.0, dict[float, str](), []
    for name, run in runs.items():
        events = run.trace.events()
        first, last = events[0].start, max(event.end for event in events)
        middle = max(first, min((first + last) / 2, last - span))
        shown = [event for event in events if event.end > middle and event.start < middle + span]
        for kind, (colour, hatch) in KINDS.items():
            own = [event for event in shown if event.kind == kind]
            rows, starts = [row + event.program for event in own], [event.start - middle for event in own]
            if own and kind in MARKS:  # they take next to no time: a mark above or below the lane
                axes.scatter(starts, [at + MARKS[kind] for at in rows], s=20, marker="|", color=colour, label=kind)
            elif own:
                widths = [event.end - event.start for event in own]
                axes.barh(rows, widths, left=starts, height=0.5, color=colour, hatch=hatch, label=kind, linewidth=0)
        ticks |= {row + k: f"{name}  {p.group} {p.index}" for k, p in enumerate(run.trace.programs)}
        row += run.threads + 0.5
        said.append(f"{name} {sum(event.kind == 'backward' for event in shown)}")
    axes.set_yticks(list(ticks), list(ticks.values()))
    axes.set(ylim=(row - 0.9, -0.6), xlim=(0, span), xlabel=next(iter(runs.values())).unit)
    handles = dict(zip(*reversed(axes.get_legend_handles_labels())))
    order = [kind for kind in KINDS if kind in handles]
    axes.legend([handles[kind] for kind in order], order, ncols=4, loc="lower right", bbox_to_anchor=(1, 1),
                borderaxespad=0.2, markerscale=1.5)  # fmt: skip
    unit = next(iter(runs.values())).unit
    return picture.render(
        figure, f"What {threads} threads did during the same {span:.3g} {unit}. Backward passes: {', '.join(said)}"
    )


def page(race: Sweep, opening: str = "") -> str:
    """The whole page: what came out and the curves; in a fold all numbers, and what each thread did.

    Args:
        opening: a piece of HTML that stands above all.
    """
    arguments = ", ".join(f"{key} {value}" for key, value in race.arguments.items() if value is not None)
    run = [comparison for comparison in race.comparisons.values() if any(comparison.results.values())]
    parts = [opening, "<h1>On this machine</h1>" if opening else "<h1>Race: sync SGD, Hogwild!, PD-ASGD and LayUp</h1>"]
    parts += [f"<p>{html.escape(note)}</p>" for note in race.notes]
    for comparison in run:
        parts.append(f"<h2>{html.escape(comparison.title.rpartition(': ')[2].capitalize())}</h2>")
        parts.append(f"<p>{html.escape(at_a_glance(comparison))}</p>")
        parts.append(f"<figure>{curves(comparison)}<figcaption>Mean over seeds, range as a band.</figcaption></figure>")
    parts.append("<details><summary>All numbers, and what each thread did</summary>")
    parts.append(f"<p>{html.escape(arguments)}.</p>")
    for comparison in run:
        first = {name: runs[0] for name, runs in comparison.results.items() if runs}
        parts.append(f'<div class="wide" tabindex="0">{comparison.table()._repr_html_()}</div>')
        words = "What each thread did at the same time, from the middle of the run, first seed. Gaps are waiting."
        parts.append(f"<figure>{lanes(first)}<figcaption>{words}</figcaption></figure>")
        parts.append(
            f"<figure>{staleness(comparison)}<figcaption>First seed, all layers together.</figcaption></figure>"
        )
    body = "\n".join([*parts, "</details>"])
    head = '<meta charset="utf-8"><meta name="viewport" content="width=device-width"><title>minilayup race</title>'
    return f'<!doctype html>\n<html lang="en"><head>{head}<style>{STYLE}</style></head><body>\n{body}\n</body></html>\n'


def write(race: Sweep, path: Path, opening: str = "") -> Path:
    """Write `page` to a file; fonts stay text, so a browser finds and reads it."""
    with matplotlib.rc_context(picture.STYLE):
        path.write_text(page(race, opening), encoding="utf-8")
    return path
