"""The results of a class: the grade book's records, combined into one record per student."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from ..exercise import Verdict
from .editions import apply_editions, choose_editions
from .enrollment import Enrollment, Student
from .feedback import PROJECT_SUFFIXES
from .file_names import make_unique, to_file_name
from .gradebook import Gradebook
from .labels import CANVAS, MOODLE, format_label
from .overrides import Overrides
from .project import PROJECT
from .records import (
    NO_SUBMISSION_NOTE,
    OPEN_NOTE,
    GradedNotebook,
    StudentRecord,
    describe_lessons,
    get_exercises,
    get_points,
    list_lessons,
    split_assignment,
)
from .resolutions import Resolutions
from .text import drop_repeats

UNMATCHED_NOTE = "a submission that may be this student's has not been assigned yet"
UNGRADED_NOTE = f"{OPEN_NOTE}a submission that may be this student's has not been graded yet"
NO_ANSWER = Verdict(False, "", "", tried=False)
MAX_MOODLE_NAME_LENGTH = 45  # Leaves space in a file name for the participant number and Moodle's suffix.


class ClassResults:
    """Everything that the reports show.

    In a student's combined record, ``student`` is the name of the feedback folder, and ``files`` are the download
    names under which Canvas accepts feedback.

    Args:
        book: The grade book, in which each result has an author.
        enrollment: The class.

    Attributes:
        students: The combined record of each student who is on the roster or has submitted work.
        submissions: The grade book's records with overrides. Their ``identity`` is the student whom they count for,
            or "".
        overrides: The instructor's overrides.
        submitted_editions: The edition of each lesson that has at least one graded notebook.
        editions: The same, including the lessons that only have overrides.
        imports: For "canvas" and for each Moodle assignment, the students' records under the platform's IDs.
        by_lesson: For each lesson, the records of the students who submitted it, without the other lessons.
    """

    def __init__(self, book: Gradebook, enrollment: Enrollment) -> None:
        self.enrollment = enrollment
        resolutions = Resolutions(book.folder, enrollment)
        self._numbers = {system: _list_platform_ids(system, resolutions) for system in enrollment.accounts}
        self.overrides = Overrides(book, resolutions)

        self.submissions: list[StudentRecord] = []
        owned: dict[Student, list[StudentRecord]] = {student: [] for student in enrollment.students.values()}
        awaited: defaultdict[str, list[StudentRecord]] = defaultdict(list)
        self.submitted_editions = choose_editions(resolutions.list_authored(book), enrollment.editions)
        overridden = {override.lesson for own in self.overrides.by_student.values() for override in own}
        self.editions = {lesson: self.get_edition(lesson) for lesson in sorted({*self.submitted_editions, *overridden})}
        for record in book:
            if author := resolutions.find_author(record):
                record = self.overrides.apply(record, self.editions)
                self.submissions.append(replace(record, identity=author.id))
                owned[author].append(record)
            else:
                is_unmatched = record.status == "unmatched"
                self.submissions.append(replace(record, identity="", status="unmatched" if is_unmatched else "ignored"))
                for id in record.candidates:
                    awaited[id].append(record)
        for student in self.overrides.by_student:
            owned[student] += self._fill_gaps(student, [*owned[student], *awaited.get(student.id, [])])
        self._owned = {student: records for student, records in owned.items() if student.is_enrolled or records}

        students = self._combine_all(self._owned, enrollment.assignment, awaited)
        students.sort(key=lambda record: () if enrollment.students[record.identity].is_enrolled else _sort_key(record))
        self.students = [apply_editions(record, self.editions) for record in students]
        lessons = list_lessons(record for records in self._owned.values() for record in records) | self.editions.keys()
        self.by_lesson = {lesson: self._select_lesson(lesson) for lesson in sorted(lessons)}
        self.imports = {
            system: records
            for system in enrollment.accounts
            if (records := self._select_imported(system)) or system == enrollment.assignment
        }

    def get_edition(self, lesson: str) -> int:
        """Return the edition that a lesson is reported for. Without a graded notebook, it is the latest."""
        editions = [exercise.edition for exercise in get_exercises(lesson).values()]
        return self.submitted_editions.get(lesson) or max(editions, default=1)

    def list_unimported(self, students: Iterable[StudentRecord]) -> Iterator[str]:
        """Yield each of the students whose points are in no import file, if the class uses a learning platform."""
        imported = {
            (record.identity, lesson)
            for system, records in self.imports.items()
            for record in records
            for lesson in (self.editions if system == CANVAS else split_assignment(system))
        }
        for record in students if self.imports else []:
            if lessons := [lesson for lesson in record.best if (record.identity, lesson) not in imported]:
                yield f"{record.name}, {describe_lessons(lessons)}"

    def _fill_gaps(self, student: Student, records: Sequence[StudentRecord]) -> list[StudentRecord]:
        """Return a result without answers for each lesson in which a student has an override, but no notebook."""
        graded = {notebook.lesson for record in records for notebook in record.books}
        blanks = []
        for lesson in sorted(self.editions.keys() - graded):
            if self.overrides.select(student, lesson, self.editions):
                # A submission that is still to be graded may be worth the other exercises' points.
                is_open = any(record.is_pending and lesson in (record.lessons or {lesson}) for record in records)
                edition = self.editions[lesson]
                verdicts = dict.fromkeys([*get_exercises(lesson, edition), *get_points(lesson, edition)], NO_ANSWER)
                notebook = GradedNotebook(lesson, "", verdicts, [UNGRADED_NOTE] if is_open else [])
                blank = StudentRecord("", student.name, books=[notebook], identity=student.id, assignment=lesson)
                blank = self.overrides.apply(blank, self.editions)
                blanks.append(replace(blank, status="failed") if blank.open_lessons else blank)
        return blanks

    def _combine_all(
        self,
        owned: Mapping[Student, Sequence[StudentRecord]],
        assignment: str | None,
        awaited: Mapping[str, Sequence[StudentRecord]],
    ) -> list[StudentRecord]:
        """Return one record per student.

        Args:
            owned: The submissions of each student.
            assignment: The Moodle assignment whose participant numbers name the feedback folders, if any.
            awaited: By student ID, the unmatched submissions that may be that student's.
        """
        folders = make_unique(self._name_folder(student, records, assignment) for student, records in owned.items())
        return [
            self._combine(student, owned[student], folder, awaited.get(student.id, []))
            for student, folder in zip(owned, folders)
        ]

    def _combine(
        self, student: Student, records: Sequence[StudentRecord], folder: str, awaited: Sequence[StudentRecord]
    ) -> StudentRecord:
        books = [notebook for record in records for notebook in record.books]
        current = [record for index, record in enumerate(records) if not _is_resubmitted(record, records[index + 1 :])]
        notes = drop_repeats(note for record in current for note in record.notes if note != NO_SUBMISSION_NOTE)
        if list_lessons(awaited) - {notebook.lesson for notebook in books}:
            notes.append(UNMATCHED_NOTE)
        if not books and not notes:
            notes.append(NO_SUBMISSION_NOTE)

        number = student.number or next(iter(student.ids.values()), "")  # Any ID tells namesakes apart.
        if not student.is_enrolled:
            number = number or next((record.number for record in reversed(records) if record.number), "")
            if self.enrollment.enrolled:
                notes.append("this student is not on the roster")
        returnable = [
            file
            for record in records
            for file in record.files
            if record.platform == CANVAS
            and file.lower().endswith(PROJECT_SUFFIXES if PROJECT in record.lessons else ".ipynb")
        ]
        return StudentRecord(
            student=folder,
            name=student.name,
            number=number,
            books=books,
            notes=notes,
            status="failed" if any(record.is_pending for record in records) else "graded",
            identity=student.id,
            files=returnable,
        )

    def _select_lesson(self, lesson: str) -> list[StudentRecord]:
        """Return one entry of `by_lesson`."""
        owned = {
            student: own
            for student, records in self._owned.items()
            if (own := [record for record in records if lesson in record.best or lesson in record.lessons])
        }
        assignment = next(iter(self.enrollment.find_assignments(lesson)), lesson)
        editions = {lesson: self.get_edition(lesson)}
        return [apply_editions(record, editions) for record in self._combine_all(owned, assignment, awaited={})]

    def _select_imported(self, system: str) -> list[StudentRecord]:
        """Return the records for one import file: the students who have an ID there and have submitted work."""
        selected = []
        for combined in self.students:
            student = self.enrollment.students[combined.identity]
            records = self._owned[student]
            number = self._numbers[system].get(student)
            on_platform = [record for record in records if record.platform and record.number == number]
            if system == CANVAS:
                has_work = bool(records)
            else:
                on_platform = [record for record in on_platform if record.assignment == system]
                has_work = bool(on_platform or split_assignment(system).intersection(combined.best))
            if number and has_work:
                name = on_platform[-1].name if on_platform else student.name
                selected.append(replace(combined, name=name, number=number))
        return sorted(selected, key=_sort_key)

    def _name_folder(self, student: Student, records: Sequence[StudentRecord], assignment: str | None) -> str:
        """Return the name of a student's feedback folder for a Moodle assignment, or else after the submissions."""
        number = self._numbers.get(assignment, {}).get(student) if assignment is not None else None
        # The enrollment lacks the numbers of a download that has hardly any work for its assignment.
        uploads = (own.number for own in reversed(records) if own.platform == MOODLE and assignment in own.lessons)
        if number := number or next(uploads, None):
            # Moodle assigns uploaded feedback files by the number after the first underscore.
            return format_label(to_file_name(student.name, MAX_MOODLE_NAME_LENGTH).replace("_", " "), MOODLE, number)

        for record in records:
            if record.platform == CANVAS and record.number == self._numbers[CANVAS].get(student):
                return to_file_name(record.student)
        for label in [*(record.student for record in records if record.platform != MOODLE), student.name]:
            if self.enrollment.find_by_label(label) == [student]:
                return to_file_name(label)
        return to_file_name(str(student))


def finalize_results(book: Gradebook, enrollment: Enrollment, regraded: Iterable[str]) -> ClassResults:
    """Collect the results at the end of a run, and store the editions that they use.

    Args:
        book: The grade book.
        enrollment: The class.
        regraded: The lessons whose edition is selected again, even if that lowers points.
    """
    for lesson in regraded:
        enrollment.editions.pop(lesson, None)
    results = ClassResults(book, enrollment)
    enrollment.editions |= results.submitted_editions
    enrollment.save(book.folder)
    return results


def _is_resubmitted(record: StudentRecord, later: Iterable[StudentRecord]) -> bool:
    """Return whether a later submission has replaced this one, which makes the advice in its notes obsolete."""
    versions = (other for other in later if other.student == record.student)
    return not record.is_pending and any(record.lessons <= other.lessons for other in versions)


def _list_platform_ids(system: str, resolutions: Resolutions) -> dict[Student, str]:
    """Return `Enrollment.list_platform_ids`, where a student also inherits the ID of a merged duplicate."""
    numbers = resolutions.enrollment.list_platform_ids(system)
    return {resolutions.resolve(student): number for student, number in numbers.items()} | numbers


def _sort_key(record: StudentRecord) -> tuple[str, ...]:
    return record.name.casefold(), record.number
