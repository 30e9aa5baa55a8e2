"""Tables for terminals and notebooks."""

import html
import textwrap
from collections.abc import Sequence
from dataclasses import dataclass, field

COLUMN_GAP = "  "
MAX_UNWRAPPED_HEADING = 10  # Longer headings may wrap to keep their column narrow.


@dataclass(frozen=True)
class Table:
    """A table that prints as plain text and renders as HTML in a notebook.

    Attributes:
        title: Caption above the table.
        columns: Column headings.
        rows: Formatted cells, indexed [row][column].
        notes: Sentences shown below the table.
        brief: Headings of the columns that `fitted` shows, most important first. Empty means all columns.
    """

    title: str
    columns: list[str]
    rows: list[list[str]]
    notes: list[str] = field(default_factory=list)
    brief: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        widths = [max(map(len, column)) for column in zip(self.columns, *self.rows)]
        rule = ["-" * width for width in widths]
        lines = [self.title, "", *align_columns([self.columns, rule, *self.rows], widths)]
        if self.notes:
            lines += ["", *self.notes]
        return "\n".join(lines)

    def fitted(self, width: int) -> str:
        """Format the table for a terminal ``width`` characters wide.

        The output has as many of the `brief` columns as fit, and at least one.
        """
        cells = dict(zip(self.columns, zip(*self.rows)))
        widths = self._fit_columns(cells, width)
        headings = {name: textwrap.wrap(name, column_width) for name, column_width in widths.items()}
        header_height = max(map(len, headings.values()))

        columns = []
        for name, heading in headings.items():
            padding = [""] * (header_height - len(heading))
            columns.append([*padding, *heading, "-" * widths[name], *cells.get(name, ())])
        body = align_columns(list(zip(*columns)), list(widths.values()))

        lines = [*textwrap.wrap(self.title, width), "", *body]
        if notes := [line for note in self.notes for line in textwrap.wrap(note, width)]:
            lines += ["", *notes]
        return "\n".join(lines)

    def _fit_columns(self, cells: dict[str, tuple[str, ...]], max_width: int) -> dict[str, int]:
        """Select the leading columns that fit in ``max_width`` characters, and return their widths by heading."""
        widths: dict[str, int] = {}
        for name in self.brief or self.columns:
            unbreakable = [name[:MAX_UNWRAPPED_HEADING], *name.split(), *cells.get(name, ())]
            width = max(map(len, unbreakable))
            used = sum(widths.values()) + len(COLUMN_GAP) * len(widths)
            if widths and used + width > max_width:
                break
            widths[name] = width
        return widths

    def _repr_html_(self) -> str:
        head = "".join(f'<th scope="col">{html.escape(column)}</th>' for column in self.columns)
        body = ""
        for label, *values in self.rows:
            cells = "".join(  # A narrow page can show each cell below its own heading.
                f'<td data-column="{html.escape(column)}">{_escape_cell(value)}</td>'
                for column, value in zip(self.columns[1:], values)
            )
            body += f'<tr><th scope="row">{html.escape(label)}</th>{cells}</tr>\n'

        notes = "".join(f"<p>{html.escape(note)}</p>" for note in self.notes)
        caption = f"<caption>{html.escape(self.title)}</caption>"
        return f"<table>{caption}<thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>{notes}"


def _escape_cell(text: str) -> str:
    """Escape a cell's text, and keep a mean on one line with its deviation."""
    return html.escape(text).replace(" ± ", "&nbsp;±&nbsp;")


def align_columns(lines: Sequence[Sequence[str]], widths: Sequence[int]) -> list[str]:
    """Join each row of cells into a line of text, with the first column left-aligned and the rest right-aligned."""
    aligned = []
    for label, *values in lines:
        cells = [label.ljust(widths[0]), *map(str.rjust, values, widths[1:])]
        aligned.append(COLUMN_GAP.join(cells))
    return aligned
