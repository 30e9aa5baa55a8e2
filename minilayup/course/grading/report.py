"""Generation of student feedback, grade tables and class statistics from the grade book."""

from __future__ import annotations

import zipfile
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from ..lesson import LESSONS
from . import tables
from .feedback import format_feedback, format_feedback_notebook
from .gradebook import Gradebook
from .labels import CANVAS
from .records import StudentRecord, split_assignment
from .resolutions import make_files_key
from .results import ClassResults, load_results
from .statistics import render_page
from .text import to_printable


def write_tables(book: Gradebook) -> list[Path]:
    """Write only the grade tables, and return the spreadsheet followed by the import files."""
    return _write_tables(book.folder, load_results(book))


def write_results(folder: Path, results: ClassResults) -> list[Path]:
    """Write each student's feedback, the grade tables and the statistics page, in this order.

    Lessons without any submission do not count toward the maximum points.

    Returns:
        The files that an instructor needs first: the spreadsheet, the statistics page and the platform import files.
    """
    _write_feedback(folder / "feedback", results.students, results.editions)
    for lesson in LESSONS:  # Including those whose results have all been withdrawn.
        editions = {lesson: results.editions.get(lesson, 1)}
        notebooks = _write_feedback(folder / f"feedback-{lesson}", results.by_lesson.get(lesson, []), editions)
        _write_canvas_feedback(folder / "canvas" / f"{lesson}.zip", notebooks)
    spreadsheet, *import_files = _write_tables(folder, results)

    page = folder / "class.html"
    graded = [record for record in results.students if record.best or not record.is_pending]
    with tables.replace_atomically(page) as temporary:
        temporary.write_text(render_page(graded, results.editions), encoding="utf-8")
    return [spreadsheet, page, *import_files]


def _write_feedback(folder: Path, records: Sequence[StudentRecord], editions: Mapping[str, int]) -> dict[str, str]:
    """Write one file per student, and return the texts by the name of the student's latest notebook on Canvas."""
    # A student's folder can get a new name, such as the next Moodle participant number.
    current = {record.student for record in records}
    for file in list(folder.glob("*/feedback.txt")):
        if file.parent.name not in current:
            file.unlink()
            if not any(file.parent.iterdir()):
                file.parent.rmdir()

    texts = {}
    for record in records:
        file = folder / record.student / "feedback.txt"
        file.parent.mkdir(parents=True, exist_ok=True)
        text = to_printable(format_feedback(record, editions))
        file.write_text(text, encoding="utf-8")
        if record.files:
            texts[record.files[-1]] = text
    return texts


def _write_canvas_feedback(file: Path, texts: Mapping[str, str]) -> None:
    """Write a zip for Canvas's "Re-upload Submissions", which finds each student by the IDs in a file's name."""
    file.unlink(missing_ok=True)
    if texts:
        file.parent.mkdir(exist_ok=True)
        with tables.replace_atomically(file) as temporary, zipfile.ZipFile(temporary, "w") as archive:
            for name, text in texts.items():
                archive.writestr(name, format_feedback_notebook(text))


def _write_tables(folder: Path, results: ClassResults) -> list[Path]:
    unmatched = [
        replace(record, name=record.name or record.student, notes=[f"not graded: {note}" for note in record.notes])
        for record in results.submissions
        if record.status == "unmatched"
    ]
    points = tables.tabulate_points([*results.students, *unmatched], results.editions)
    exercises = tables.tabulate_exercises(results.students)
    files = _tabulate_files(results)

    import_files = _write_imports(folder, results)
    tables.write_csv(folder / "points.csv", points)
    tables.write_csv(folder / "grades.csv", exercises)
    tables.write_csv(folder / "files.csv", files)
    spreadsheet = folder / "grades.xlsx"
    tables.write_spreadsheet(spreadsheet, {"points": points, "exercises": exercises})
    return [spreadsheet, *import_files]


def _write_imports(folder: Path, results: ClassResults) -> list[Path]:
    """Write the import files, and return those for Canvas and for the Moodle assignment that was graded last."""
    files = []
    on_canvas = results.imports.get(CANVAS, [])
    if CANVAS in results.imports or (folder / "canvas.csv").exists():
        files.append(folder / "canvas.csv")
        tables.write_csv(files[-1], tables.tabulate_canvas(on_canvas, results.editions))

    for lesson in LESSONS:
        # Canvas takes an empty cell for a deleted grade, so only students with final points are listed.
        graded = [record for record in on_canvas if lesson in record.best.keys() - record.open_lessons]
        file = folder / "canvas" / f"{lesson}.csv"
        file.unlink(missing_ok=True)
        if graded:
            file.parent.mkdir(exist_ok=True)
            tables.write_csv(file, tables.tabulate_canvas(graded, {lesson: results.editions[lesson]}))

    for assignment, records in results.imports.items():
        if assignment == CANVAS:
            continue
        rows = tables.tabulate_moodle(records, split_assignment(assignment))
        if assignment:
            (folder / "moodle").mkdir(exist_ok=True)
            tables.write_csv(folder / "moodle" / f"{assignment}.csv", rows)
        if assignment == results.enrollment.assignment:
            files.append(folder / "moodle.csv")
            tables.write_csv(files[-1], rows)
    for file in list(folder.glob("moodle/[0-9][0-9]*.csv")):
        if file.stem not in results.imports and file.stem.replace("+", "").isdigit():
            file.unlink()
    return files


def _tabulate_files(results: ClassResults) -> tables.Rows:
    """Build a table with one row per submitted file, which says whose it is and what became of it."""
    keys: dict[tuple[str, ...], str] = {}  # A file that stays in a changing folder is listed under its latest key.
    students = {record.identity: record for record in results.students}
    for record in results.submissions:
        author = students.get(record.identity)
        key = make_files_key(record)
        outcomes: dict[str, list[str]] = {file: [] for file in record.files}
        for notebook in record.books:
            outcome = f"{'open' if notebook.is_open else 'graded'} for lesson {notebook.lesson}"
            outcomes.setdefault(notebook.origin or notebook.file, []).append(outcome)

        for file, graded in outcomes.items():
            outcome = "; ".join(dict.fromkeys(graded)) or "no notebook to grade"
            if record.status == "ignored" or (record.is_pending and not graded):
                outcome = record.status
            name, number = (author.name, author.number) if author else ("", "")
            keys[record.source, file, name, number, outcome, "" if graded else record.assignment] = key

    rows: tables.Rows = [["download", "file", "student", "number", "outcome", "submission"]]
    rows.extend([*row[:-1], key] for row, key in keys.items())
    return rows
