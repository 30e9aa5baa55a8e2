"""Parsing of class rosters: CSV tables, Canvas and Moodle exports, and plain lists of names."""

from __future__ import annotations

import csv
import io
import re
import unicodedata
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from ...errors import ArgumentError
from .text import read_text

NAME_COLUMNS = ("name", "full name", "student", "student name")
LAST_NAME_COLUMNS = ("last name", "surname", "family name")
FIRST_NAME_COLUMNS = ("first name", "given name")
# The learning platforms' IDs take precedence, because downloaded submissions are named after them.
NUMBER_COLUMNS = (
    "identifier",
    "id",
    "number",
    "student number",
    "student id",
    "id number",
    "matriculation number",
    "matrikelnummer",
    "sis user id",
)
KNOWN_COLUMNS = {*NAME_COLUMNS, *NUMBER_COLUMNS, *LAST_NAME_COLUMNS, *FIRST_NAME_COLUMNS}
HEADER_SEARCH_ROWS = 20  # Title rows may precede the header.

WINDOWS_FORBIDDEN = re.compile(r'[<>:"/\\|?*\x00-\x1f\x7f]')
WINDOWS_RESERVED = re.compile(r"(con|prn|aux|nul|com\d|lpt\d)(\..*)?", re.IGNORECASE)
MAX_FOLDER_NAME_LENGTH = 60  # Fits file system limits even at four bytes per character.


@dataclass(frozen=True)
class Entry:
    """One student on the roster.

    Attributes:
        name: The student's name.
        number: The student number as text, which preserves leading zeros, or "" if the roster has none.
        row: The complete roster row as ``{column: text}``.
    """

    name: str
    number: str
    row: dict[str, str]


def read_roster(file: str | Path) -> list[Entry]:
    """Read a roster: either a CSV table with a name or number column, or a list with one name per line.

    Raises:
        ArgumentError: If the file cannot be read or parsed, or contains no students.
    """
    text = read_text(Path(file))
    try:
        candidates = [list(csv.reader(io.StringIO(text, newline=None), delimiter=delimiter)) for delimiter in ",;\t"]
    except csv.Error as error:
        raise ArgumentError(f"The roster {str(file)!r} cannot be parsed ({error}). Save it as CSV.") from None

    # The correct delimiter is the one that splits the header into the most columns.
    table = max(map(_skip_to_header, candidates), key=lambda rows: len(rows[0]) if rows else 0)
    entries = _parse_table(table) if table else _parse_name_list(file, text)
    if not entries:
        raise ArgumentError(f"The roster {str(file)!r} contains no students. Add one line per student.")
    return entries


def _skip_to_header(rows: Sequence[list[str]]) -> list[list[str]]:
    """Return a roster's non-empty rows starting at the header, or an empty list if it has no header."""
    non_empty = [row for row in rows if any(cell.strip() for cell in row)]
    for index, row in enumerate(non_empty[:HEADER_SEARCH_ROWS]):
        if {_normalize_column(cell) for cell in row} & KNOWN_COLUMNS:
            return non_empty[index:]
    return []


def _parse_table(table: list[list[str]]) -> list[Entry]:
    """Convert a table with a header to roster entries, dropping duplicates and Canvas's placeholder rows."""
    header = [cell.strip() for cell in table[0]]
    is_canvas = {"student", "id"} <= {_normalize_column(cell) for cell in header}

    entries: list[Entry] = []
    for cells in table[1:]:
        if len(header) == 1:  # Rejoin an unquoted "Müller, Jörg".
            cells = [",".join(cells)]
        entry = _parse_row(dict(zip(header, cells)))
        if is_canvas and entry.name in ("Points Possible", "Student, Test"):
            continue
        if entry.number and any(other.name == entry.name and other.number == entry.number for other in entries):
            continue
        if entry.name:
            entries.append(entry)
    return entries


def _parse_row(row: dict[str, str]) -> Entry:
    """Extract a student's name and number from one roster row."""
    values = {_normalize_column(column): _unquote(cell) for column, cell in row.items()}

    def pick(columns: Sequence[str]) -> str:
        return next((values[column] for column in columns if values.get(column)), "")

    number = pick(NUMBER_COLUMNS)
    identifier = values.get("identifier", "")
    if identifier:  # Moodle writes "Participant 4711".
        number = re.sub(r"^\D+(?=\d+$)", "", number)

    joined_name = ", ".join(filter(None, [pick(LAST_NAME_COLUMNS), pick(FIRST_NAME_COLUMNS)]))
    return Entry(pick(NAME_COLUMNS) or joined_name or identifier or number, number, row)


def _parse_name_list(file: str | Path, text: str) -> list[Entry]:
    """Parse a roster with one name per line. A name may contain a comma, as in "Müller, Jörg"."""
    names = [_unquote(line) for line in text.splitlines() if line.strip()]
    if any(re.search(r"[;\t]|,.*[,@\d]", name) for name in names):
        raise ArgumentError(
            f"The roster {str(file)!r} has no 'name' column; its first line is {names[0]!r}. "
            "Add a header with the columns 'name' and, optionally, 'number'."
        )
    return [Entry(name, "", {"name": name}) for name in names]


def _normalize_column(cell: str) -> str:
    return cell.strip().casefold()


def _unquote(cell: str) -> str:
    """Strip the quotes from a cell, including the ``="0042"`` form that preserves leading zeros in spreadsheets."""
    return re.sub(r'^=?"(.*)"$', r"\1", cell.strip()).strip()


def make_folder_names(students: Sequence[Entry]) -> list[str]:
    """Return a unique folder name for each student that is also valid on Windows."""
    names = []
    taken: set[str] = set()
    for student in students:
        label = unicodedata.normalize("NFC", f"{student.name} {student.number}")
        base = WINDOWS_FORBIDDEN.sub("_", label)[:MAX_FOLDER_NAME_LENGTH].strip(" .") or "student"
        if WINDOWS_RESERVED.fullmatch(base):
            base = f"_{base}"

        name = base
        suffix = 2
        while name.casefold() in taken:
            name = f"{base} ({suffix})"
            suffix += 1
        names.append(name)
        taken.add(name.casefold())
    return names
