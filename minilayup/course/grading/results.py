"""The results of a class: the grade book's records, combined into one record per student."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace

from .editions import apply_editions, choose_editions
from .enrollment import Enrollment, Student
from .file_names import make_unique, to_file_name
from .gradebook import Gradebook
from .labels import CANVAS, MOODLE, format_label
from .migration import open_enrollment
from .records import NO_SUBMISSION_NOTE, Status, StudentRecord, split_assignment
from .resolutions import Resolutions

UNMATCHED_NOTE = "a submission that may be this student's has not been assigned yet"
MAX_MOODLE_NAME_LENGTH = 45  # Leaves space in a file name for the participant number and Moodle's suffix.


@dataclass(frozen=True)
class ClassResults:
    """Everything that the reports show.

    Attributes:
        students: One record per student who is on the roster or has submitted work. Its ``student`` is the name of the
            feedback folder.
        submissions: The grade book's records. Their ``identity`` is the student whom they count for, or "".
        editions: The edition of each lesson that has at least one graded notebook.
        imports: For "canvas" and for each Moodle assignment, the students' records under the platform's IDs.
        enrollment: The class.
        by_lesson: For each lesson, the records of the students who submitted it, without the other lessons. Their
            ``student`` is the name of the feedback folder, and their ``files`` are the notebooks that Canvas named.
    """

    students: list[StudentRecord]
    submissions: list[StudentRecord]
    editions: dict[str, int]
    imports: dict[str, list[StudentRecord]]
    enrollment: Enrollment
    by_lesson: dict[str, list[StudentRecord]] = field(default_factory=dict)

    def count_authors(self) -> int:
        """Return the number of students who have submitted anything."""
        return len({record.identity for record in self.submissions if record.identity})

    def list_unimported(self) -> Iterator[str]:
        """Yield each student who has points that are in no import file, if the class uses a learning platform."""
        imported = {
            (record.identity, lesson)
            for system, records in self.imports.items()
            for record in records
            for lesson in (self.editions if system == CANVAS else split_assignment(system))
        }
        for record in self.students if self.imports else []:
            if lessons := [lesson for lesson in record.best if (record.identity, lesson) not in imported]:
                yield f"{record.name}, lesson {' and '.join(lessons)}"


def load_results(book: Gradebook) -> ClassResults:
    """Return the results of a stored class."""
    return collect_results(book, *open_enrollment(book))


def collect_results(book: Gradebook, enrollment: Enrollment, adopted: Iterable[StudentRecord] = ()) -> ClassResults:
    """Combine a grade book's records by student. See `open_enrollment` for ``adopted``."""
    resolutions = Resolutions(book.folder, enrollment)

    submissions = []
    owned: defaultdict[str, list[StudentRecord]] = defaultdict(list)
    awaited: defaultdict[str, set[str]] = defaultdict(set)  # The lessons of unmatched submissions, by candidate.
    for record in book.list_with(adopted):
        author = resolutions.find_author(record)
        if author is not None:
            submissions.append(replace(record, identity=author.id))
            owned[author.id].append(record)
        else:
            is_unmatched = record.status == "unmatched"
            submissions.append(replace(record, identity="", status="unmatched" if is_unmatched else "ignored"))
            for id in record.candidates:
                awaited[id].update(split_assignment(record.assignment))

    listed = [student for student in enrollment.students.values() if student.is_enrolled or student.id in owned]
    numbers = {system: _list_platform_ids(system, resolutions) for system in enrollment.accounts}
    students = [_combine(student, owned[student.id], awaited[student.id], enrollment) for student in listed]
    folders = [
        _name_folder(student, owned[student.id], numbers, enrollment, enrollment.assignment) for student in listed
    ]
    students = [replace(record, student=folder) for record, folder in zip(students, make_unique(folders))]
    students.sort(key=lambda record: () if enrollment.students[record.identity].is_enrolled else _sort_key(record))

    # An edition that was reported once stays, because going back to an earlier one would take points away.
    editions = choose_editions(students)
    editions = {lesson: max(edition, enrollment.editions.get(lesson, 1)) for lesson, edition in editions.items()}
    students = [apply_editions(record, editions) for record in students]
    imports = {system: _select_imported(system, students, owned, numbers[system]) for system in numbers}
    imports = {system: records for system, records in imports.items() if records or system == enrollment.assignment}
    by_lesson = {lesson: _select_lesson(lesson, editions, listed, owned, numbers, enrollment) for lesson in editions}
    return ClassResults(students, submissions, editions, imports, enrollment, by_lesson)


def finalize_results(book: Gradebook, enrollment: Enrollment, regraded: Iterable[str] = ()) -> ClassResults:
    """Collect the results at the end of a run, and store the editions that they use.

    Args:
        book: The grade book.
        enrollment: The class.
        regraded: The lessons whose edition is selected again, even if that lowers points.
    """
    for lesson in regraded:
        enrollment.editions.pop(lesson, None)
    results = collect_results(book, enrollment)
    enrollment.editions |= results.editions
    enrollment.save(book.folder)
    return results


def _combine(
    student: Student, records: Sequence[StudentRecord], awaited: set[str], enrollment: Enrollment
) -> StudentRecord:
    """Return the record that combines all submissions of a student."""
    books = [notebook for record in records for notebook in record.books]
    current = [record for index, record in enumerate(records) if not _is_resubmitted(record, records[index + 1 :])]
    notes = list(dict.fromkeys(note for record in current for note in record.notes if note != NO_SUBMISSION_NOTE))
    if awaited - {notebook.lesson for notebook in books}:
        notes.append(UNMATCHED_NOTE)
    if not books and not notes:
        notes.append(NO_SUBMISSION_NOTE)
    if enrollment.has_roster and not student.is_enrolled:
        notes.append("this student is not on the roster")

    number = student.number or next(iter(student.ids.values()), "")  # Any ID tells namesakes apart.
    if not student.is_enrolled:
        number = number or next((record.number for record in reversed(records) if record.number), "")
    status: Status = "failed" if any(record.is_pending for record in records) else "graded"
    return StudentRecord("", student.name, number, books=books, notes=notes, status=status, identity=student.id)


def _select_lesson(
    lesson: str,
    editions: dict[str, int],
    students: Sequence[Student],
    owned: dict[str, list[StudentRecord]],
    numbers: dict[str, dict[str, str]],
    enrollment: Enrollment,
) -> list[StudentRecord]:
    """Return one entry of `ClassResults.by_lesson`."""
    assignment = next(iter(enrollment.find_assignments(lesson)), None)
    selected = []
    folders = []
    for student in students:
        records = [own for own in owned[student.id] if lesson in own.best or lesson in split_assignment(own.assignment)]
        if records:
            combined = _combine(student, records, set(), enrollment)
            books = [notebook for notebook in combined.books if notebook.lesson == lesson]
            files = [file for record in records for file in list_canvas_notebooks(record)]
            selected.append(apply_editions(replace(combined, books=books, files=files), editions))
            folders.append(_name_folder(student, records, numbers, enrollment, assignment))
    return [replace(record, student=folder) for record, folder in zip(selected, make_unique(folders))]


def list_canvas_notebooks(record: StudentRecord) -> list[str]:
    """Return the download names under which Canvas accepts a notebook as feedback on a submission."""
    return [file for file in record.files if record.platform == CANVAS and file.lower().endswith(".ipynb")]


def _is_resubmitted(record: StudentRecord, later: Iterable[StudentRecord]) -> bool:
    """Return whether a later submission has replaced this one, which makes the advice in its notes obsolete."""
    lessons = set(split_assignment(record.assignment))
    versions = (other for other in later if other.student == record.student)
    return not record.is_pending and any(lessons.issubset(split_assignment(other.assignment)) for other in versions)


def _list_platform_ids(system: str, resolutions: Resolutions) -> dict[str, str]:
    """Return `Enrollment.list_platform_ids`, where a student also inherits the ID of a merged duplicate."""
    enrollment = resolutions.enrollment
    numbers = enrollment.list_platform_ids(system)
    return {resolutions.resolve(enrollment.students[id]).id: number for id, number in numbers.items()} | numbers


def _select_imported(
    system: str, students: Sequence[StudentRecord], owned: dict[str, list[StudentRecord]], numbers: dict[str, str]
) -> list[StudentRecord]:
    """Return the records for one import file: the students who have an ID there and have submitted work."""
    selected = []
    for student in students:
        records = owned[student.identity]
        number = numbers.get(student.identity, "")
        on_platform = [record for record in records if record.platform and record.number == number]
        if system == CANVAS:
            has_work = bool(records)
        else:
            on_platform = [record for record in on_platform if record.assignment == system]
            has_work = bool(on_platform) or not set(student.best).isdisjoint(split_assignment(system))
        if number and has_work:
            selected.append(replace(student, name=on_platform[-1].name if on_platform else student.name, number=number))
    return sorted(selected, key=_sort_key)


def _name_folder(
    student: Student,
    records: Sequence[StudentRecord],
    numbers: dict[str, dict[str, str]],
    enrollment: Enrollment,
    assignment: str | None,
) -> str:
    """Return the name of a student's feedback folder for a Moodle assignment, or else after the submissions."""
    if assignment is not None and student.id in numbers[assignment]:
        # Moodle assigns uploaded feedback files by the number after the first underscore.
        name = to_file_name(student.name, MAX_MOODLE_NAME_LENGTH).replace("_", " ")
        return format_label(name, MOODLE, numbers[assignment][student.id])

    for record in records:
        if record.platform == CANVAS and record.number == numbers[CANVAS].get(student.id):
            return to_file_name(record.student)
    for label in [*(record.student for record in records if record.platform != MOODLE), student.name]:
        if enrollment.find_by_label(label) == [student]:
            return to_file_name(label)
    return to_file_name(str(student))


def _sort_key(record: StudentRecord) -> tuple[str, ...]:
    return record.name.casefold(), record.number
