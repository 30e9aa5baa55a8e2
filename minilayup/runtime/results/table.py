"""A table that prints as text and shows as HTML in a notebook."""

from __future__ import annotations

import html
import textwrap
from collections.abc import Sequence
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Table:
    """A table that prints as text and shows as HTML in a notebook.

    Attributes:
        notes: sentences below it.
        brief: the columns that `fitted` shows, the most important first; empty for all.
    """

    title: str
    columns: list[str]
    rows: list[list[str]]
    notes: list[str] = field(default_factory=list)
    brief: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        widths = [max(map(len, column)) for column in zip(self.columns, *self.rows)]
        lines = [self.columns, ["-" * w for w in widths], *self.rows]
        return "\n".join([self.title, "", *aligned(lines, widths), *(["", *self.notes] if self.notes else [])])

    def fitted(self, width: int) -> str:
        """The text for a terminal ``width`` characters wide: as many of the `brief` columns as fit, at least one."""
        cells = dict(zip(self.columns, zip(*self.rows))) if self.rows else {}
        shown: dict[str, tuple[list[str], int]] = {}  # each column's heading, in lines, and its width
        for column in self.brief or self.columns:
            widest = max(min(10, len(column)), *map(len, (*cells.get(column, ()), *column.split())))
            shown[column] = textwrap.wrap(column, widest), widest
            if len(shown) > 1 and sum(own + 2 for _, own in shown.values()) - 2 > width:
                del shown[column]
                break
        height = max(len(heading) for heading, _ in shown.values())
        lines = [[([""] * height + heading)[-height:][k] for heading, _ in shown.values()] for k in range(height)]
        lines += [["-" * own for _, own in shown.values()], *map(list, zip(*(cells.get(c, ()) for c in shown)))]
        widths = [own for _, own in shown.values()]
        notes = [line for note in self.notes for line in textwrap.wrap(note, width)]
        return "\n".join([*textwrap.wrap(self.title, width), "", *aligned(lines, widths), *[""] * bool(notes), *notes])

    def _repr_html_(self) -> str:
        head = "".join(f'<th scope="col">{html.escape(column)}</th>' for column in self.columns)
        body = ""
        for first, *others in self.rows:
            cells = "".join(f"<td>{html.escape(cell)}</td>" for cell in others)
            body += f'<tr><th scope="row">{html.escape(first)}</th>{cells}</tr>\n'
        notes = "".join(f"<p>{html.escape(note)}</p>" for note in self.notes)
        caption = f"<caption>{html.escape(self.title)}</caption>"
        return f"<table>{caption}<thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>{notes}"


def aligned(lines: Sequence[Sequence[str]], widths: Sequence[int]) -> list[str]:
    """Lines of cells as text: the first column begins, and the others end, at the same place in each."""
    return ["  ".join([first.ljust(widths[0]), *map(str.rjust, own, widths[1:])]) for first, *own in lines]
