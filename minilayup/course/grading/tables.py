"""What becomes of the book of grades: files to open, to import, and for each student to read."""

from __future__ import annotations

import csv
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import xlsxwriter

from ..lesson import LESSONS
from .records import Marks, counted

LONGEST = 32_767  # letters that a cell of a spreadsheet can hold
Cell = str | int
Rows = list[list[Cell]]


def points(marks: Iterable[Marks], lessons: Sequence[str]) -> Rows:
    """One line a student, below a heading: name, number, points, out of how many, each lesson, remarks."""
    most = sum(len(counted(lesson)) for lesson in lessons)
    rows: Rows = [["name", "number", "points", "out of", *lessons, "remarks"]]
    for one in marks:
        each = [one.points([lesson]) for lesson in lessons]
        rows.append([one.name, one.number, sum(each), most, *each, "; ".join(one.remarks)])
    return rows


def details(marks: Iterable[Marks]) -> Rows:
    """One line for each exercise of each student, below a heading."""
    rows: Rows = [["student", "name", "exercise", "counts", "passed", "tried", "yours", "notes", "file", "hint"]]
    for one in marks:
        notes = "; ".join(one.remarks)
        for lesson, book in one.best.items():
            for id, said in book.verdicts.items():
                marked = [int(id in counted(lesson)), int(said.passed), int(said.tried)]
                rows.append(
                    [one.student, one.name, id, *marked, said.yours, notes, book.file, "" if said.passed else said.hint]
                )
        if not one.best:
            rows.append([one.student, one.name, "", 0, 0, 0, "", notes, "", ""])
    return rows


def canvas(marks: Iterable[Marks], lessons: Sequence[str]) -> Rows:
    """The columns that Canvas's gradebook imports; an assignment for each lesson."""
    titles: list[Cell] = [f"minilayup {lesson} {LESSONS[lesson]}" for lesson in lessons]
    rows: Rows = [
        ["Student", "ID", "Section", *titles],
        ["Points Possible", "", "", *(len(counted(n)) for n in lessons)],
    ]
    for one in marks:
        each = [one.best[lesson].points if lesson in one.best else "" for lesson in lessons]
        rows.append([one.name, one.number, "", *each])
    return rows


def moodle(marks: Iterable[Marks], lessons: Sequence[str]) -> Rows:
    """The columns that an assignment's grading worksheet in Moodle has to have, in English."""
    rows: Rows = [["Identifier", "Full name", "Grade", "Last modified (grade)"]]
    for one in marks:
        grade = one.points(lessons) if one.best else ""  # which Moodle leaves out
        rows.append([f"Participant {one.number}", one.name, grade, "-"])
    return rows


def write_csv(path: Path, rows: Rows) -> None:
    """For programs: plain text, which a spreadsheet would take for numbers and formulas."""
    with whole(path) as part, open(part, "w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows(rows)


def write_spreadsheet(path: Path, sheets: dict[str, Rows]) -> None:
    """For people: each text stays the text it is, be it 0042 or =1+1."""
    with whole(path) as part, xlsxwriter.Workbook(part) as book:
        bold = book.add_format({"bold": True})
        for name, rows in sheets.items():
            sheet = book.add_worksheet(name)
            sheet.freeze_panes(1, 1)
            for r, row in enumerate(rows):
                for c, cell in enumerate(row):
                    if isinstance(cell, int):
                        sheet.write_number(r, c, cell)
                    else:
                        sheet.write_string(r, c, cell[:LONGEST], bold if r == 0 else None)
            for c, column in enumerate(zip(*rows)):
                sheet.set_column(c, c, min(60, 2 + max(len(str(cell)) for cell in column)))


@contextmanager
def whole(path: Path) -> Iterator[Path]:
    """A file beside ``path`` that takes its place when it is complete, so that a stop leaves the old one."""
    part = path.with_name(f"{path.name}.part")
    yield part
    os.replace(part, path)
