"""Parsing of class rosters: CSV tables, Canvas and Moodle exports, and plain lists of names."""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from ...errors import ArgumentError
from ...experiments.comparison import format_count
from .columns import (
    NAME_ROLES,
    find_columns,
    find_participant_column,
    has_names,
    list_unknown_columns,
    parse_participant,
    score_header,
)
from .file_names import make_unique, to_file_name
from .names import split_plain_words, split_words
from .text import Row, parse_table, read_text, to_printable

MAX_STUDENTS = 20_000
MAX_NAME_LENGTH = 200

# Systems of IDs that stay the same for a whole term, from the most to the least reliable.
ID_SYSTEMS = {"canvas": "Canvas ID", "number": "student number", "email": "email address", "login": "login"}
PLACEHOLDERS = {"", "n a", "na", "none", "null", "nan", "tbd", "unknown"}
DECORATION = re.compile(r"^\d{1,4}[.)]\s+|\s*<[^<>@]+@[^<>@]+>$")  # As in "1. Anna Berg <anna@example.org>".
GROUPED_NUMBER = re.compile(r"([1-9]\d{0,2}([\s,.'’])\d{3}(?:\2\d{3})*)(?:[.,]00?)?")
USER_NAME = re.compile(r"[^\W\d][\w.@-]{2,}")
SUMMARY_WORDS = """
    total totals subtotal grand sum average mean median count number of class student students rows list roster
    participants group section summe gesamt gesamtergebnis insgesamt anzahl mittelwert durchschnitt teilnehmer
    teilnehmerliste gruppe totale totaal moyenne promedio razem suma celkem
""".split()
TOTAL = re.compile(r"(grand |sub)?total\b|gesamt|summe\b", re.IGNORECASE)


@dataclass(frozen=True)
class Entry:
    """One student on the roster.

    Attributes:
        name: The student's name.
        number: The ID to show next to the name, or "". It is text, which preserves leading zeros.
        row: The complete roster row as ``{column: text}``.
        ids: The student's ID in each of the `ID_SYSTEMS` that the roster has, in that order.
        participant: Moodle's participant number, which is valid for one assignment only, or "".
        aliases: Other names for the student: the name with the middle name, and user names from further columns.
        misread_seed: For a Moodle worksheet whose identifier is not the first column, the seed of the releases that
            took it for a plain table. Otherwise "".
    """

    name: str
    number: str
    row: dict[str, str]
    ids: dict[str, str] = field(default_factory=dict)
    participant: str = ""
    aliases: list[str] = field(default_factory=list)
    misread_seed: str = ""

    @property
    def any_id(self) -> str:
        """The number, or else the most reliable ID, or ""."""
        return self.number or next(iter(self.ids.values()), "")

    @property
    def seed(self) -> str:
        """The text that determines the student's exercise parameters: the most reliable ID, or else the name."""
        number = "" if self.participant else self.number
        # Earlier releases ignored a column named "Canvas ID", and their handouts must keep their parameters.
        return number or next((id for system, id in self.ids.items() if system != "canvas"), self.name)

    @property
    def written_seeds(self) -> list[str]:
        """The other seeds that handouts of earlier releases depend on. Up to 0.13, they kept thousands separators."""
        grouped = [cell for cell in map(_unquote, self.row.values()) if cell != self.seed == _ungroup(cell)]
        return [*grouped, self.misread_seed] if self.misread_seed else grouped


@dataclass(frozen=True)
class Roster:
    """A parsed roster.

    Attributes:
        entries: The students.
        summary: Lines that tell the instructor what was read from which columns, and what was skipped.
    """

    entries: list[Entry]
    summary: list[str]


def load_roster(file: Path) -> Roster:
    """Read a roster: either a CSV table with a name or ID column, or a list with one name per line.

    Raises:
        ArgumentError: If the file cannot be read, contains no students, or has a line that would be misread.
    """
    text = read_text(file)
    table = parse_table(file, text, score_header) or _parse_name_list(file, text)
    if len(table) > MAX_STUDENTS + 1:
        raise ArgumentError(f"The roster {str(file)!r} exceeds the limit of {MAX_STUDENTS:,} students. Split it.")

    roster = parse_roster(str(file), table)
    if not roster.entries:
        raise ArgumentError(f"The roster {str(file)!r} contains no students. Add one line per student.")
    return roster


def parse_roster(source: str, table: Sequence[Row]) -> Roster:
    """Convert a table with a header to a roster. ``source`` names the table in messages."""
    header = [cell.strip() for cell in table[0].cells]
    rows = [_fit_row(source, row, header) for row in table[1:]]
    cells = [row.cells for row in rows]
    participant = find_participant_column(header, cells)
    columns = find_columns(header, cells, participant)
    plain_columns = find_columns(header, cells, participant=None)

    entries: dict[int, Entry] = {}  # By line.
    skipped = []
    for row in rows:
        entry = _parse_row(header, row.cells, columns)
        if participant not in (None, 0):
            entry = replace(entry, misread_seed=_parse_row(header, row.cells, plain_columns).seed)
        first_cell = next((_unquote(cell) for cell in row.cells if cell.strip()), "")
        if "gradebook" in columns and (not entry.ids or entry.name == "Student, Test"):
            continue
        if _is_student(entry, first_cell, columns) and [cell.strip() for cell in row.cells] != header:
            entries[row.line] = entry
        else:
            skipped.append(f"Skipped line {row.line}, which is not a student: {first_cell[:40]!r}")

    _check_entries(source, entries, columns)
    students = _drop_duplicates(source, entries)
    _add_user_names(students, header, columns)
    if not has_names(columns):
        _check_unnamed(source, students, header)
    layout = _describe_columns(header, columns) if table[0].line else "one name per line"
    return Roster(students, [f"Roster: {format_count(len(students), 'student')} in {source} ({layout})", *skipped])


def _parse_name_list(file: Path, text: str) -> list[Row]:
    """Convert a list with one name per line to a table. A name may contain a comma, as in "Müller, Jörg"."""
    rows = [Row(line, [name]) for line, name in enumerate(text.splitlines(), start=1) if name.strip()]
    if any(re.search(r"[;\t|]|,[^,@\d]*[,@\d]|^\d+,", DECORATION.sub("", row.cells[0].strip())) for row in rows):
        raise ArgumentError(
            f"The roster {str(file)!r} has no 'name' column; its first line is {rows[0].cells[0][:80]!r}. "
            "Add a header with the columns 'name' and, optionally, 'number'."
        )
    return [Row(0, ["name"]), *rows]


def _fit_row(source: str, row: Row, header: Sequence[str]) -> Row:
    """Return a row with exactly one cell per column."""
    cells = list(row.cells)
    while len(cells) > len(header) and not cells[-1].strip():
        cells.pop()
    if len(header) == 1 and not re.search(r"[\d@]", "".join(cells[1:])):  # Rejoin an unquoted "Müller, Jörg".
        cells = [",".join(cells)]
    if len(cells) > len(header):
        raise ArgumentError(
            f"Line {row.line} of the roster {source!r} has {len(cells)} cells, but the header has {len(header)}. "
            'Put names that contain a comma in quotes, as in "Berg, Anna", or complete the header.'
        )
    return Row(row.line, cells + [""] * (len(header) - len(cells)))


def _parse_row(header: Sequence[str], cells: Sequence[str], columns: dict[str, list[int]]) -> Entry:
    """Extract a student's name and IDs from one row."""

    def pick(role: str) -> str:
        values = (_unquote(cells[index]) for index in columns.get(role, []))
        return next((value for value in values if value and (role in NAME_ROLES or not _is_placeholder(value))), "")

    name = DECORATION.sub("", pick("name"))
    first = pick("first name")
    last = " ".join(filter(None, [pick("particle"), pick("last name"), pick("second last name")]))
    # Next to "Vorname", a column "Name" holds the last name. Next to "Apellidos", "Nombre" holds the first name.
    is_part = bool(first) != bool(last) and not set(split_words(first or last)) < set(split_words(name))
    if is_part or not name:
        name = ", ".join(filter(None, [last or name, first or name]))
    aliases = [f"{name} {middle}"] if (middle := pick("middle name")) else []

    ids = {system: re.sub(r"^(\d+)\.0$", r"\1", _ungroup(pick(system))) for system in ID_SYSTEMS if pick(system)}
    participant = parse_participant(pick("participant"))
    number = participant or ids.get("canvas" if pick("gradebook") else "number", "")
    name = name or pick("participant") or next(iter(ids.values()), "")
    return Entry(name, number, dict(zip(header, cells)), ids, participant, aliases)


def _is_student(entry: Entry, first_cell: str, columns: dict[str, list[int]]) -> bool:
    """Return whether a row describes a student rather than a total or a footer."""
    if not split_words(entry.name) and not entry.ids:
        return False
    if entry.participant or entry.ids.get("canvas") == entry.number or "email" in entry.ids:
        return True
    if re.search(r"\d{4}", entry.number) and not TOTAL.match(first_cell):  # "Sum" and "Mean" are also names.
        return True
    for text in (first_cell, entry.name):
        words = {word for word in split_plain_words(text) if len(word) > 1 and not word.isdigit()}
        if words and words.issubset(SUMMARY_WORDS):
            return False
    if entry.name == entry.number and has_names(columns):
        return False
    return bool(entry.ids) or not re.search(r":|^#|\b20\d\d\b", entry.name)


def _check_entries(source: str, entries: dict[int, Entry], columns: dict[str, list[int]]) -> None:
    """Raise an error for the first row whose cells are damaged or in the wrong columns."""
    has_digits = any(re.search(r"\d", entry.ids.get("number", "")) for entry in entries.values())
    for line, entry in entries.items():
        number = entry.ids.get("number", "")
        where = f"Line {line} of the roster {source!r}"
        if len(entry.name) > MAX_NAME_LENGTH or any("\n" in text for text in (entry.name, *entry.ids.values())):
            raise ArgumentError(f"{where} has a name that spans several lines or is too long. Check its quotes.")
        if re.fullmatch(r"\d[.,]\d+E\+\d+", entry.number):
            raise ArgumentError(
                f"{where} has the number {entry.number!r}, which a spreadsheet has rounded. Export the roster again."
            )
        is_shifted = number.istitle() and number.replace(" ", "").isalpha()
        if is_shifted and (has_digits or len(split_words(entry.name)) == 1) and "gradebook" not in columns:
            raise ArgumentError(
                f'{where} has the number {number!r}. Put names that contain a comma in quotes, as in "Berg, Anna".'
            )


def _drop_duplicates(source: str, entries: dict[int, Entry]) -> list[Entry]:
    """Keep the first of several rows for one student, such as one per section."""
    first_lines: dict[tuple[str, ...], int] = {}
    kept = []
    for line, entry in entries.items():
        id = normalize_id(entry.any_id)
        name = sorted(split_words(entry.name))
        first_line = first_lines.setdefault((id,) if entry.number else (id, *name), line) if id else line
        if first_line == line:
            kept.append(entry)
        elif name != sorted(split_words(entries[first_line].name)):
            raise ArgumentError(
                f"Lines {first_line} and {line} of the roster {source!r} have the same number {entry.number!r}, but "
                "different names. Correct the number or delete it."
            )

    counts = Counter((system, normalize_id(id)) for entry in kept for system, id in entry.ids.items())
    for entry in kept:  # An address that students share identifies none of them.
        for system, id in list(entry.ids.items()):
            if counts[system, normalize_id(id)] > 1:
                del entry.ids[system]
    return kept


def _add_user_names(entries: list[Entry], header: Sequence[str], columns: dict[str, list[int]]) -> None:
    """Add aliases from further ID columns, and from other columns that have a different word for most students."""
    indices = [index for system in ID_SYSTEMS for index in columns.get(system, [])[1:]]
    for index in list_unknown_columns(header, columns):
        values = [value for entry in entries if (value := entry.row[header[index]].strip())]
        is_distinct = len(set(values)) == len(values) and 2 * len(values) >= len(entries)
        if is_distinct and all(map(USER_NAME.fullmatch, values)):
            indices.append(index)
    for entry in entries:
        entry.aliases.extend(filter(None, (_unquote(entry.row[header[index]]) for index in indices)))


def _check_unnamed(source: str, entries: Sequence[Entry], header: Sequence[str]) -> None:
    """Raise an error if a roster without a recognized name column appears to have one."""
    for column in header:
        values = {entry.row[column] for entry in entries if not entry.participant}
        if 2 * sum(not re.search(r"[\d@]", value) and len(split_words(value)) > 1 for value in values) > len(entries):
            raise ArgumentError(
                f"The roster {source!r} has no 'name' column. If {column!r} contains the names, rename it to 'name'."
            )


def _describe_columns(header: Sequence[str], columns: dict[str, list[int]]) -> str:
    parts = []
    if names := [repr(header[columns[role][0]]) for role in NAME_ROLES if role in columns]:
        parts.append(f"name from {' and '.join(names)}")
    for role, title in {"participant": "Moodle participant number", **ID_SYSTEMS}.items():
        if role in columns:
            parts.append(f"{title} from {header[columns[role][0]]!r}")
    return ", ".join(parts)


def _is_placeholder(text: str) -> bool:
    return " ".join(split_words(text)) in PLACEHOLDERS


def _unquote(cell: str) -> str:
    """Strip the quotes from a cell, including the forms ``="0042"`` and ``'=x`` that keep it text in spreadsheets."""
    return to_printable(re.sub(r"^'(?=[-+=@\d])", "", re.sub(r'^=?"(.*)"$', r"\1", cell.strip())).strip())


def _ungroup(id: str) -> str:
    """Remove the thousands separators from a number such as "7 001"."""
    match = GROUPED_NUMBER.fullmatch(id)
    return re.sub(r"\D", "", match[1]) if match else id


def normalize_id(id: str) -> str:
    """Normalize an ID for comparison. A spreadsheet may have turned "0042" into "42" or "42.0"."""
    return re.sub(r"^0*(\d+?)(?:[.,]0+)?$", r"\1", _ungroup(id.strip()).casefold())


def make_folder_names(students: Sequence[Entry]) -> list[str]:
    """Return a unique folder name for each student that is also valid on Windows."""
    return make_unique(to_file_name(f"{student.name} {student.any_id}") for student in students)
