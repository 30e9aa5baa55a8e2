"""Generation of student feedback, grade tables and class statistics from the grade book."""

import io
import re
import zipfile
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from ..writing import write_file
from .contents import list_unopened
from .feedback import format_feedback, wrap_feedback
from .labels import CANVAS
from .project import PROJECT
from .records import GRADABLE, StudentRecord, describe_lessons, split_assignment
from .resolutions import make_files_key
from .results import ClassResults
from .statistics import render_page
from .tables import (
    Rows,
    tabulate_canvas,
    tabulate_exercises,
    tabulate_moodle,
    tabulate_points,
    write_atomically,
    write_csv,
    write_spreadsheet,
)
from .text import to_printable

SPREADSHEET = "grades.xlsx"
PAGE = "class.html"
MOODLE_IMPORT = "moodle.csv"  # For the assignment that was graded last.
# The canvas.csv of earlier releases. Canvas's own export has sections, and an ID after each assignment's name.
TERM_IMPORT = re.compile(
    rb"Student,ID,Section(,minilayup \d\d \w+)*\r?\nPoints Possible,,(,\d+)*\r?\n(.+,\d+,(,\d*)*\r?\n)*+"
)


def write_results(folder: Path, results: ClassResults) -> list[Path]:
    """Write each student's feedback, the grade tables and the statistics page, in this order.

    Lessons without any submission do not count toward the maximum points.

    Returns:
        The files that an instructor needs first: the spreadsheet, the statistics page and Moodle's import file.
    """
    _write_feedback(folder / "feedback", results.students, results.editions)
    for lesson in GRADABLE:  # Including those whose results have all been withdrawn.
        editions = {lesson: results.get_edition(lesson)}
        texts = _write_feedback(folder / f"feedback-{lesson}", results.by_lesson.get(lesson, []), editions)
        _write_canvas_feedback(folder / "canvas" / f"{lesson}.zip", texts)
    write_tables(folder, results)

    graded = [record for record in results.students if record.best or not record.is_pending]
    write_atomically(folder / PAGE, render_page(graded, results.editions).encode())
    files = [folder / SPREADSHEET, folder / PAGE]
    return [*files, folder / MOODLE_IMPORT] if results.enrollment.assignment in results.imports else files


def _write_feedback(folder: Path, records: Sequence[StudentRecord], editions: Mapping[str, int]) -> dict[str, str]:
    """Write one file per student, and return the texts by the name of the student's latest file on Canvas."""
    # A student's folder can get a new name, such as the next Moodle participant number.
    current = {record.student for record in records}
    for file in list(folder.glob("*/feedback.txt")):
        if file.parent.name not in current:
            file.unlink()
            if not any(file.parent.iterdir()):
                file.parent.rmdir()

    texts = {}
    for record in records:
        text = to_printable(format_feedback(record, editions))
        write_file(folder / record.student / "feedback.txt", text.encode())
        if record.files:
            texts[record.files[-1]] = text
    return texts


def _write_canvas_feedback(file: Path, texts: Mapping[str, str]) -> None:
    """Write a zip for Canvas's "Re-upload Submissions", which finds each student by the IDs in a file's name."""
    file.unlink(missing_ok=True)
    if texts:
        content = io.BytesIO()
        with zipfile.ZipFile(content, "w") as archive:
            for name, text in texts.items():
                archive.writestr(name, wrap_feedback(text, name))
        write_atomically(file, content.getvalue())


def write_tables(folder: Path, results: ClassResults) -> None:
    """Write only the grade tables and the import files.

    ``moodle.csv`` has only the assignment that was graded last, because Moodle renumbers the participants for each. A
    submission without a notebook has an empty grade for Moodle, and no row in the lesson's file for Canvas.
    """
    unmatched = [
        replace(record, name=record.name or record.student, notes=[f"not graded: {note}" for note in record.notes])
        for record in results.submissions
        if record.status == "unmatched"
    ]
    points = tabulate_points([*results.students, *unmatched], results.editions)
    exercises = tabulate_exercises(results.students)

    _write_canvas_imports(folder, results)
    _write_moodle_imports(folder, results)
    write_csv(folder / "points.csv", points)
    write_csv(folder / "grades.csv", exercises)
    write_csv(folder / "files.csv", _tabulate_files(results))
    write_spreadsheet(folder / SPREADSHEET, {"points": points, "exercises": exercises})


def _write_canvas_imports(folder: Path, results: ClassResults) -> None:
    on_canvas = results.imports.get(CANVAS, [])
    _remove_term_import(folder / "canvas.csv")
    for lesson in GRADABLE:
        # Canvas takes an empty cell for a deleted grade, so only students with final points are listed.
        graded = [record for record in on_canvas if lesson in record.best.keys() - record.open_lessons]
        file = folder / "canvas" / f"{lesson}.csv"
        file.unlink(missing_ok=True)
        if graded:
            write_csv(file, tabulate_canvas(graded, lesson, results.editions[lesson]))


def _remove_term_import(file: Path) -> None:
    """Delete the import file for the whole term that earlier releases wrote, because its empty cells clear grades."""
    if file.is_file() and TERM_IMPORT.fullmatch(file.read_bytes()):
        file.unlink()


def _write_moodle_imports(folder: Path, results: ClassResults) -> None:
    for assignment in results.imports.keys() - {CANVAS}:
        rows = tabulate_moodle(results.imports[assignment], split_assignment(assignment))
        if assignment:
            write_csv(folder / "moodle" / f"{assignment}.csv", rows)
        if assignment == results.enrollment.assignment:
            write_csv(folder / MOODLE_IMPORT, rows)
    for file in list(folder.glob("moodle/*.csv")):
        if file.stem not in results.imports and set(file.stem.split("+")).issubset(GRADABLE):
            file.unlink()


def _tabulate_files(results: ClassResults) -> Rows:
    """Build a table with one row per submitted file, which says whose it is and what became of it."""
    keys: dict[tuple[str, ...], str] = {}  # A file that stays in a changing folder is listed under its latest key.
    authors = {record.identity: (record.name, record.number) for record in results.students}
    for record in results.submissions:
        name, number = authors.get(record.identity, ("", ""))
        key = make_files_key(record)
        outcomes: dict[str, list[str]] = {file: [] for file in record.files}
        for notebook in record.books:
            outcome = f"{'open' if notebook.is_open else 'graded'} for {describe_lessons([notebook.lesson])}"
            for file in record.files if notebook.lesson == PROJECT else [notebook.origin or notebook.file]:
                outcomes.setdefault(file, []).append(outcome)

        for file, graded in outcomes.items():
            unopened = list_unopened(file, record.notes)
            if any(note.startswith(f"{file} ") for note in unopened):  # The project's result is from other files.
                graded = []
            outcome = "; ".join(dict.fromkeys(graded + unopened)) or "no notebook to grade"
            if record.status == "ignored" or (record.is_pending and not graded and not unopened):
                outcome = record.status
            keys[record.source, file, name, number, outcome, "" if graded else record.assignment] = key

    header: Rows = [["download", "file", "student", "number", "outcome", "submission"]]
    return header + [[*row[:-1], key] for row, key in keys.items()]
