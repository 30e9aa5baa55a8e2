"""All the files that are made of the book of grades."""

from __future__ import annotations

from pathlib import Path

from . import tables
from .enrollment import Enrolled
from .feedback import letter
from .gradebook import Gradebook
from .records import Marks
from .statistics import page


def write(book: Gradebook, enrolled: Enrolled | None = None) -> list[Path]:
    """Write the tables, the statistics and each student's feedback into the book's folder; the files to look at first.

    Lessons that nobody has handed in give no points.

    Args:
        enrolled: the class, with those who have handed in nothing; default who is in the book.
    """
    files = write_tables(book, enrolled)
    marks, lessons = _class(book, enrolled)
    files.insert(1, book.folder / "class.html")
    files[1].write_text(page(marks, lessons), encoding="utf-8")
    for one in marks:
        folder = book.folder / "feedback" / one.student
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "feedback.txt").write_text(letter(one, lessons), encoding="utf-8")
    return files


def write_tables(book: Gradebook, enrolled: Enrolled | None = None) -> list[Path]:
    """Write the tables alone, which takes a moment: after each student."""
    marks, lessons = _class(book, enrolled)
    points, details = tables.points(marks, lessons), tables.details(marks)
    files = [book.folder / "grades.xlsx"]
    tables.write_spreadsheet(files[0], {"points": points, "exercises": details})
    tables.write_csv(book.folder / "points.csv", points)
    tables.write_csv(book.folder / "grades.csv", details)
    everybody = enrolled.joined(book) if enrolled else list(book)
    for platform, columns in (("canvas", tables.canvas), ("moodle", tables.moodle)):
        known = [one for one in everybody if one.platform == platform]  # by its own numbers, not the roster's
        if known:
            files.append(book.folder / f"{platform}.csv")
            tables.write_csv(files[-1], columns(known, lessons))
    return files


def _class(book: Gradebook, enrolled: Enrolled | None) -> tuple[list[Marks], list[str]]:
    """Everybody, and the lessons that somebody has handed in."""
    marks = enrolled.everybody(book) if enrolled and enrolled.entries else list(book)
    return marks, sorted({lesson for one in marks for lesson in one.best})
