"""Grade tables and their CSV and Excel writers. The first row of each table is its header."""

import csv
import io
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from pathlib import Path

import xlsxwriter

from ..lesson import LESSONS
from ..writing import write_file
from .records import GradedNotebook, StudentRecord, count_max_points, get_points
from .text import to_printable

MAX_CELL_LENGTH = 32_767  # The spreadsheet format's limit, in characters.
# In a locale whose delimiter is the semicolon, a spreadsheet starts a new cell after one. "-" alone is not a formula.
FORMULA_START = re.compile(r"(^\s*|[;\t\n])(?=[=+@]|-.)", re.DOTALL)

Cell = str | float
Rows = list[list[Cell]]


def tabulate_points(records: Iterable[StudentRecord], lessons: Mapping[str, int]) -> Rows:
    """Build a table with one row per student: total points, points per lesson and remarks."""
    max_points = count_max_points(lessons)
    rows: Rows = [["name", "number", "points", "out of", *lessons, "remarks"]]
    for record in records:
        missing: Cell = "" if record.is_pending else 0  # What the grader has not finished is not a zero.
        best = record.best
        points = [best[lesson].points if lesson in best else missing for lesson in lessons]
        total = record.points(lessons) if best else missing
        rows.append([record.name, record.number, total, max_points, *points, _join_remarks(record)])
    return rows


def tabulate_exercises(records: Iterable[StudentRecord]) -> Rows:
    """Build a table of verdicts with one row per student and exercise."""
    rows: Rows = [
        ["student", "name", "exercise", "counts", "passed", "tried", "yours", "notes", "file", "hint", "points"]
    ]
    for record in records:
        notes = _join_remarks(record)
        best = record.confirm().best
        for lesson, notebook in best.items():
            for cells in _tabulate_verdicts(notebook, notes, is_open=lesson in record.open_lessons):
                rows.append([record.student, record.name, *cells])
        if not best:
            rows.append([record.student, record.name, "", 0, 0, 0, "", notes, "", "", ""])
    return rows


def _tabulate_verdicts(notebook: GradedNotebook, notes: str, is_open: bool) -> Iterator[list[Cell]]:
    """Yield each row from the column "exercise" on. The tests of an overridden part share one row."""
    graded = get_points(notebook.lesson)
    for id, verdict in notebook.verdicts.items():
        override = notebook.find_override(id)
        if override is None:
            is_known = verdict.passed or not is_open
            flags: list[Cell] = [int(id in graded), int(verdict.passed) if is_known else "", int(verdict.tried)]
            hint = "" if verdict.passed else verdict.hint
            points = graded.get(id, 0) * verdict.passed if is_known else ""
            yield [id, *flags, verdict.yours, notes, notebook.file, hint, points]
        elif id == override.ids[0]:
            flags = [1, int(override.is_full), int(verdict.tried)]
            yours = verdict.yours if id == override.exercise else ""
            yield [override.exercise, *flags, yours, notes, notebook.file, "", notebook.count_points(override.ids)]


def _join_remarks(record: StudentRecord) -> str:
    return "; ".join([*record.remarks, *map(str, record.overrides)])


def tabulate_canvas(records: Iterable[StudentRecord], lesson: str, edition: int) -> Rows:
    """Build the table for Canvas's grade import of one lesson, for which every record has points."""
    title = f"{lesson} {LESSONS[lesson]}" if lesson in LESSONS else lesson
    rows: Rows = [
        ["Student", "ID", "Section", f"minilayup {title}"],
        ["Points Possible", "", "", count_max_points({lesson: edition})],
    ]
    return rows + [[record.name, record.number, "", record.best[lesson].points] for record in records]


def tabulate_moodle(records: Iterable[StudentRecord], lessons: set[str]) -> Rows:
    """Build a Moodle grading worksheet with the required columns, named in English."""
    rows: Rows = [["Identifier", "Full name", "Grade", "Last modified (grade)"]]
    for record in records:
        is_final = lessons.intersection(record.best) and record.open_lessons.isdisjoint(lessons)
        grade = record.points(lessons) if is_final else ""  # Moodle skips empty grades.
        rows.append([f"Participant {record.number}", record.name, grade, "-"])
    return rows


def write_csv(path: Path, rows: Iterable[Iterable[Cell]], encoding: str = "utf-8") -> None:
    """Write a CSV file. Text that a spreadsheet application would run as a formula gets a leading apostrophe."""
    content = io.StringIO()
    csv.writer(content).writerows(map(_escape_formula, row) for row in rows)
    write_atomically(path, content.getvalue().encode(encoding))


@lru_cache(maxsize=1 << 12)  # Most cells repeat.
def _escape_formula(cell: Cell) -> Cell:
    return FORMULA_START.sub(r"\1'", to_printable(cell)) if isinstance(cell, str) else cell


def write_spreadsheet(path: Path, sheets: dict[str, Rows]) -> None:
    """Write an Excel workbook in which strings such as "0042" and "=1+1" remain text."""
    content = io.BytesIO()  # xlsxwriter would wrap the OSError of a full disk in an exception of its own.
    with xlsxwriter.Workbook(content, {"in_memory": True}) as workbook:
        bold = workbook.add_format({"bold": True})
        for name, rows in sheets.items():
            sheet = workbook.add_worksheet(name)
            sheet.freeze_panes(1, 1)
            for column, cells in enumerate(zip(*rows)):
                texts = {cell: to_printable(str(cell)[:MAX_CELL_LENGTH]) for cell in set(cells)}
                sheet.set_column(column, column, min(60, 2 + max(map(len, texts.values()))))
                for row, cell in enumerate(cells):
                    if not isinstance(cell, str):
                        sheet.write_number(row, column, cell)
                    elif cell:
                        sheet.write_string(row, column, texts[cell], bold if row == 0 else None)
    write_atomically(path, content.getvalue())


def write_atomically(path: Path, content: bytes) -> None:
    """Write a file and its folder, so that an interruption leaves the old file intact."""
    temporary = path.with_name(f"{path.name}.part")
    try:
        write_file(temporary, content)
        os.replace(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)
