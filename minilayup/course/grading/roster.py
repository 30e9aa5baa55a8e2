"""Who is in the class: a list as people save it, or as Canvas and Moodle export it."""

from __future__ import annotations

import csv
import io
import re
import unicodedata
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import count
from pathlib import Path

from ...errors import ArgumentError
from .text import text_of

NAMES = ("name", "full name", "student", "student name")
PARTS = (("last name", "surname", "family name"), ("first name", "given name"))
NUMBERS = (  # the learning platform's own first: files that it packs are named after them
    *("identifier", "id", "number", "student number", "student id", "id number", "matriculation number"),
    *("matrikelnummer", "sis user id"),
)
KNOWN = {*NAMES, *NUMBERS, *PARTS[0], *PARTS[1]}
ABOVE = 20  # lines that may stand above the names of the columns
FORBIDDEN = re.compile(r'[<>:"/\\|?*\x00-\x1f\x7f]')  # in the names of Windows' files
RESERVED = re.compile(r"(con|prn|aux|nul|com\d|lpt\d)(\..*)?", re.IGNORECASE)
LONGEST = 60  # letters of a folder's name; four bytes each, a file system takes them


@dataclass(frozen=True)
class Entry:
    """One student.

    Attributes:
        number: as text, with its zeros; "" if the list has none.
        row: the whole line, {column: text}.
    """

    name: str
    number: str
    row: dict[str, str]


def roster(file: str | Path) -> list[Entry]:
    """Everybody in a list: a table (CSV) with a column for names or numbers, or one name a line.

    Raises: `ArgumentError` that says why a file cannot be used.
    """
    text = text_of(Path(file))
    try:
        tables = [list(csv.reader(io.StringIO(text, newline=None), delimiter=mark)) for mark in ",;\t"]
    except csv.Error as error:
        raise ArgumentError(f"{str(file)!r} cannot be read as a table: {error}") from None
    table = max((_from_header(rows) for rows in tables), key=lambda rows: len(rows[0]) if rows else 0)
    found = _students(table) if table else _plain(file, text)
    if not found:
        raise ArgumentError(f"there is no student in {str(file)!r}")
    return found


def _from_header(rows: Sequence[list[str]]) -> list[list[str]]:
    """The rows from the one that names the columns on; none if no row does."""
    full = [row for row in rows if any(cell.strip() for cell in row)]
    for k, row in enumerate(full[:ABOVE]):
        if {_column(cell) for cell in row} & KNOWN:
            return full[k:]
    return []


def _students(table: list[list[str]]) -> list[Entry]:
    header = [cell.strip() for cell in table[0]]
    found: list[Entry] = []
    canvas = {"student", "id"} <= {_column(cell) for cell in header}
    for cells in table[1:]:
        if len(header) == 1:  # "Müller, Jörg" without quotation marks
            cells = [",".join(cells)]
        row = dict(zip(header, cells))
        by_column = {_column(column): _plain_text(cell) for column, cell in row.items()}
        number = next((by_column[column] for column in NUMBERS if by_column.get(column)), "")
        if by_column.get("identifier"):  # Moodle's "Participant 4711"
            number = re.sub(r"^\D+(?=\d+$)", "", number)
        name = next((by_column[column] for column in NAMES if by_column.get(column)), "")
        parts = [next((by_column[column] for column in part if by_column.get(column)), "") for part in PARTS]
        name = name or ", ".join(filter(None, parts)) or by_column.get("identifier", "") or number
        if canvas and name in ("Points Possible", "Student, Test"):
            continue
        entry = Entry(name, number, row)
        if name and not any(number and (name, number) == (one.name, one.number) for one in found):
            found.append(entry)
    return found


def _plain(file: str | Path, text: str) -> list[Entry]:
    """One name a line; "Müller, Jörg" is one."""
    names = [_plain_text(line) for line in text.splitlines() if line.strip()]
    for name in names:
        if re.search(r"[;\t]|,.*[,@\d]", name):
            raise ArgumentError(
                f"{str(file)!r} is a table in which no column is called 'name'; its first line is {names[0]!r}. "
                "Name the columns there: 'name', and 'number' if you have numbers"
            )
    return [Entry(name, "", {"name": name}) for name in names]


def _column(cell: str) -> str:
    return cell.strip().casefold()


def _plain_text(cell: str) -> str:
    """What a cell says; ="0042" keeps a spreadsheet from making a number of it."""
    return re.sub(r'^=?"(.*)"$', r"\1", cell.strip()).strip()


def folder_names(students: Sequence[Entry]) -> list[str]:
    """A folder's name for each student: one that Windows allows, too, and that nobody else has."""
    names, taken = [], set()
    for student in students:
        told = unicodedata.normalize("NFC", f"{student.name} {student.number}")
        plain = FORBIDDEN.sub("_", told)[:LONGEST].strip(" .") or "student"
        plain = f"_{plain}" if RESERVED.fullmatch(plain) else plain
        name = next(one for k in count(1) if (one := f"{plain} ({k})" if k > 1 else plain).casefold() not in taken)
        names.append(name)
        taken.add(name.casefold())
    return names
