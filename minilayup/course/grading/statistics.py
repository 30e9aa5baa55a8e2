"""The anonymous class statistics page: the distribution of points and the most common misconceptions."""

import re
import textwrap
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from ...display import plotting
from ...display.table import Table
from ...experiments.race.report import STYLE
from .hints import anonymize_hint
from .records import StudentRecord, count_max_points

MAX_PLOTTED_HINTS = 12  # The table lists all hints.
MAX_TICKS = 40  # More would overlap.


@dataclass(frozen=True)
class Misconception:
    """A mistake in an exercise, identified by the hint that the check gives for it.

    Attributes:
        exercise: The exercise ID.
        hint: The hint, without any student's text, as worded for the first student who received it.
        students: The number of students who received the hint.
        tried: The number of students who attempted the exercise.
    """

    exercise: str
    hint: str
    students: int
    tried: int


def count_misconceptions(records: Iterable[StudentRecord]) -> list[Misconception]:
    """Group wrong answers by hint, most frequent first. Checks give one hint per misconception that they detect."""
    attempts: Counter[str] = Counter()
    groups: dict[tuple[str, str], list[str]] = {}
    for record in records:
        for notebook in record.best.values():
            for id, verdict in notebook.verdicts.items():
                attempts[id] += verdict.tried
                override = notebook.find_override(id)
                if verdict.tried and not verdict.passed and not (override and override.is_full):
                    hint = anonymize_hint(verdict)
                    # Hints that differ only in a student's numbers describe the same misconception.
                    template = re.sub(r"\d+([.,]\d+)*", "…", hint)
                    groups.setdefault((id, template), []).append(hint)

    misconceptions = [
        Misconception(exercise=id, hint=hints[0], students=len(hints), tried=attempts[id])
        for (id, _), hints in groups.items()
    ]
    return sorted(misconceptions, key=lambda item: item.students, reverse=True)


def render_page(records: Sequence[StudentRecord], lessons: Mapping[str, int]) -> str:
    """Render the class statistics as a standalone HTML page."""
    parts = ["<h1>Class statistics</h1>", f"<figure>{_plot_points(records, lessons)}</figure>"]
    if misconceptions := count_misconceptions(records):
        rows = [[item.exercise, f"{item.students} of {item.tried}", item.hint] for item in misconceptions]
        table = Table("Hints by frequency", ["exercise", "students", "hint"], rows)
        parts.append(f"<figure>{_plot_hints(misconceptions[:MAX_PLOTTED_HINTS])}</figure>")
        parts.append(f'<div class="wide">{table._repr_html_()}</div>')

    style = STYLE + "td:last-child, th:last-child { white-space: normal; text-align: left; }"
    head = f'<meta charset="utf-8"><title>Class statistics</title><style>{style}</style>'
    return f'<!doctype html><html lang="en"><head>{head}</head><body>{"".join(parts)}</body></html>\n'


def _plot_points(records: Sequence[StudentRecord], lessons: Mapping[str, int]) -> str:
    """Return an SVG histogram of the students' total points."""
    title = "Number of students by total points"
    max_points = count_max_points(lessons)
    counts = Counter(record.points(lessons) for record in records)
    step = 1 if all(total.is_integer() for total in counts) else 0.5  # An override can give half a point.
    totals = [index * step for index in range(int(max_points / step) + 1)]

    with plotting.use_style():
        figure = plotting.canvas(height=2.4)
        axes = figure.subplots()
        bars = axes.bar(totals, [counts[total] for total in totals], width=0.8 * step, color=plotting.COLORS[0])
        axes.bar_label(bars, [str(counts[total] or "") for total in totals])
        axes.margins(y=0.2)  # Leave space for the label of the tallest bar.
        axes.spines["left"].set_visible(False)
        ticks = range(0, max_points + 1, 1 if max_points <= MAX_TICKS else 10)
        axes.set(title=title, xlabel=f"points (out of {max_points})", xticks=ticks, yticks=[])
        figure.set_layout_engine("constrained")

    description = ", ".join(f"{counts[total]} scored {total:g}" for total in totals if counts[total])
    return plotting.render(figure, f"{title}: {description}", "points")


def _plot_hints(misconceptions: Sequence[Misconception]) -> str:
    """Return an SVG bar chart of the number of students who received each hint."""
    title = "Number of students who received each hint"
    labels = [f"{item.exercise}  " + textwrap.shorten(item.hint, 84, placeholder=" …") for item in misconceptions]
    counts = [item.students for item in misconceptions]

    with plotting.use_style():
        figure = plotting.canvas(height=0.6 + 0.46 * len(counts))
        axes = figure.subplots()
        bars = axes.barh(range(len(counts)), counts, color=plotting.COLORS[1], height=0.3)
        axes.bar_label(bars, padding=3)
        for index, label in enumerate(labels):
            axes.annotate(label, (0, index - 0.24), va="bottom", parse_math=False)
        axes.spines[["left", "bottom"]].set_visible(False)
        axes.set(title=title, xticks=[], yticks=[], ylim=(len(counts) - 0.7, -0.9))
        figure.set_layout_engine("constrained")

    description = "; ".join(f"{label}: {count}" for label, count in zip(labels, counts))
    return plotting.render(figure, f"{title}. {description}", "hints")
