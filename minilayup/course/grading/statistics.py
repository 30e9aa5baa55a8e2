"""A class at a glance, as a page without names: how many points there were, and which misconceptions how often."""

from __future__ import annotations

import html
import re
import textwrap
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import matplotlib

from ...experiments.race.report import STYLE
from ...runtime.results import plotting as picture
from ...runtime.results.table import Table
from .records import Marks, counted

MOST = 12  # misconceptions in the picture; the table has all


@dataclass(frozen=True)
class Misconception:
    """A hint that a check has given: how many students of those who tried, and to whom it was said first."""

    exercise: str
    hint: str
    students: int
    tried: int


def misconceptions(marks: Iterable[Marks]) -> list[Misconception]:
    """The most frequent first.  A check has a hint for each misconception that it can tell apart."""
    tried: Counter[str] = Counter()
    found: Counter[tuple[str, str]] = Counter()
    first: dict[tuple[str, str], str] = {}
    for one in marks:
        for book in one.best.values():
            for id, said in book.verdicts.items():
                tried[id] += said.tried
                if said.tried and not said.passed:
                    hint = said.hint or said.yours
                    alike = id, re.sub(r"\d+([.,]\d+)*", "…", hint)  # one's own numbers make no other misconception
                    found[alike] += 1
                    first.setdefault(alike, hint)
    return [Misconception(alike[0], first[alike], count, tried[alike[0]]) for alike, count in found.most_common()]


def page(marks: Sequence[Marks], lessons: Sequence[str]) -> str:
    """The statistics as one HTML page."""
    wrong = misconceptions(marks)
    rows = [[one.exercise, f"{one.students} of {one.tried}", one.hint] for one in wrong]
    table = Table("Which hint was given how often", ["exercise", "students", "hint"], rows)
    parts = ["<h1>The class at a glance</h1>", f"<figure>{_points(marks, lessons)}</figure>"]
    if wrong:
        parts += [f"<figure>{_hints(wrong[:MOST])}</figure>", f'<div class="wide">{table._repr_html_()}</div>']
    look = STYLE + "td:last-child, th:last-child { white-space: normal; text-align: left; }"
    head = f'<meta charset="utf-8"><title>{html.escape("The class at a glance")}</title><style>{look}</style>'
    return f'<!doctype html><html lang="en"><head>{head}</head><body>{"".join(parts)}</body></html>\n'


def _points(marks: Sequence[Marks], lessons: Sequence[str]) -> str:
    """A bar for each number of points."""
    most = sum(len(counted(lesson)) for lesson in lessons)
    had = Counter(one.points(lessons) for one in marks)
    with picture.DRAWING, matplotlib.rc_context(picture.STYLE):
        figure = picture.canvas(7.2, 2.4)
        axes = figure.subplots()
        bars = axes.bar(range(most + 1), [had[k] for k in range(most + 1)], color=picture.COLOURS[0])
        axes.bar_label(bars, [str(had[k] or "") for k in range(most + 1)])
        axes.margins(y=0.2)  # room for the label of the highest bar
        axes.spines["left"].set_visible(False)
        axes.set(title="Students by their points", xlabel=f"points, of {most}", xticks=range(most + 1), yticks=[])
        figure.set_layout_engine("constrained")
    said = ", ".join(f"{had[k]} with {k}" for k in range(most + 1) if had[k])
    return picture.render(figure, f"Students by their points: {said}", "points")


def _hints(wrong: Sequence[Misconception]) -> str:
    """A bar for each hint, under its words."""
    labels = [f"{one.exercise}  " + textwrap.shorten(one.hint, 84, placeholder=" …") for one in wrong]
    with picture.DRAWING, matplotlib.rc_context(picture.STYLE):
        figure = picture.canvas(7.2, 0.6 + 0.46 * len(wrong))
        axes = figure.subplots()
        bars = axes.barh(range(len(wrong)), [one.students for one in wrong], color=picture.COLOURS[1], height=0.3)
        axes.bar_label(bars, padding=3)
        for k, label in enumerate(labels):
            axes.annotate(label, (0, k - 0.24), va="bottom")
        for side in ("left", "bottom"):
            axes.spines[side].set_visible(False)
        axes.set(title="Hints, and how many students they were given to", xticks=[], yticks=[])
        axes.set_ylim(len(wrong) - 0.7, -0.9)
        figure.set_layout_engine("constrained")
    said = "; ".join(f"{label}: {one.students}" for label, one in zip(labels, wrong))
    return picture.render(figure, f"Hints, and how many students they were given to. {said}", "hints")
