"""The functions of ``minilayup.course.grading`` in release 9e1a84e, implemented on the current grader."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory

from ..course.exercise import Verdict
from ..course.grading import runner
from ..course.grading.gradebook import Gradebook
from ..course.grading.records import StudentRecord, list_graded_exercises
from ..course.grading.tables import Rows, write_csv
from ..runtime.results.table import Table


@dataclass(frozen=True)
class Graded:
    """The result for one submitted notebook. ``lesson`` is empty for files that could not be graded."""

    student: str
    lesson: str
    file: str
    verdicts: dict[str, Verdict]
    notes: list[str] = field(default_factory=list)

    @property
    def points(self) -> int:
        """The number of graded exercises that passed."""
        return sum(verdict.passed and counts(id) for id, verdict in self.verdicts.items())


def counts(id: str) -> bool:
    """Return whether an exercise, such as "04.1", is worth a point."""
    return id in list_graded_exercises(id[:2])


def grade(
    folder: str | Path, seconds: float = 120.0, finished: Callable[[Graded], None] = lambda graded: None
) -> list[Graded]:
    """Grade all notebooks in a folder without keeping a grade book.

    Args:
        folder: Folder with one subfolder or notebook per student.
        seconds: Time limit for each cell that a student wrote.
        finished: Called with the result for each notebook.
    """
    results = []

    def on_graded(record: StudentRecord, remaining: int) -> None:
        new = [Graded(record.student, book.lesson, book.file, book.verdicts, book.notes) for book in record.books]
        if record.notes:
            new.append(Graded(record.student, lesson="", file="", verdicts={}, notes=record.notes))
        for result in new:
            results.append(result)
            finished(result)

    with TemporaryDirectory() as scratch:
        runner.grade(Path(folder), Gradebook(Path(scratch)), seconds, finished=on_graded)
    return sorted(results, key=lambda result: (result.student, result.file))


def as_table(graded: Sequence[Graded]) -> Table:
    """Tabulate each student's best points per lesson."""
    lessons = sorted({result.lesson for result in graded if result.lesson})
    rows = []
    for student, results in _group_by_student(graded).items():
        best = {result.lesson: result.points for result in sorted(results, key=lambda result: result.points)}
        rows.append([student, *(str(best.get(lesson, "–")) for lesson in lessons), str(sum(best.values()))])
    return Table("Points: one for each graded exercise", ["student", *lessons, "sum"], rows)


def write(graded: Sequence[Graded], folder: str | Path) -> list[Path]:
    """Write grades.csv and one Markdown feedback file per student, and return their paths."""
    folder = Path(folder)
    folder.mkdir(parents=True, exist_ok=True)
    files = [folder / "grades.csv"]

    rows: Rows = [["student", "exercise", "counts", "passed", "tried", "yours", "notes", "file"]]
    for result in graded:
        notes = "; ".join(result.notes)
        for id, verdict in result.verdicts.items():
            flags = [int(counts(id)), int(verdict.passed), int(verdict.tried)]
            rows.append([result.student, id, *flags, verdict.yours, notes, result.file])
        if not result.verdicts:
            rows.append([result.student, "", 0, 0, 0, "", notes, result.file])
    write_csv(files[0], rows)

    for student, results in _group_by_student(graded).items():
        lines = [f"# {student}\n"]
        for result in results:
            lines += [f"## {result.file}\n", *(f"* {note}\n" for note in result.notes)]
            lines += [f"**{id}**\n\n```\n{verdict}\n```\n" for id, verdict in result.verdicts.items()]
        files.append(folder / f"{student}.md")
        files[-1].write_text("\n".join(lines), encoding="utf-8")
    return files


def _group_by_student(graded: Sequence[Graded]) -> dict[str, list[Graded]]:
    groups: dict[str, list[Graded]] = {}
    for result in sorted(graded, key=lambda result: result.student):
        groups.setdefault(result.student, []).append(result)
    return groups
