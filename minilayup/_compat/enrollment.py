"""The roster functions of ``minilayup.grading.enrolled`` in release ce1e980, implemented on the current grader."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from ..course.grading.enrollment import CANVAS, Enrollment, Student
from ..course.grading.gradebook import Gradebook
from ..course.grading.migration import open_enrollment
from ..course.grading.parameters import derive_parameters, read_parameters, select_parameters
from ..course.grading.records import StudentRecord
from ..course.grading.roster import Entry, read_roster
from ..course.grading.roster_update import update_roster
from ..course.grading.runner import ParameterLookup
from ..course.grading.submissions import Submission
from ..course.lesson import Numbers


class Enrolled(Enrollment):
    """An enrollment that can look up the author of a single submission."""

    def __init__(self, entries: Sequence[Entry] = ()) -> None:
        super().__init__(entries)
        self.entries = entries

    def find(self, one: Submission | StudentRecord) -> Student | None:
        """Return the student who has a submission's Canvas ID or name, or None if there is not exactly one."""
        if one.platform == CANVAS and (student := self.get_by_id(CANVAS, one.number)):
            return student
        students = self.find_by_label(one.name)
        return students[0] if len(students) == 1 else None


def enrolled_in(folder: Path, file: Path | None) -> Enrolled:
    """Load a grade book's class. If ``file`` is given, make it the roster and save it for later runs."""
    book = Gradebook(folder)
    enrollment, adopted = open_enrollment(book)
    if file is not None:
        update_roster(enrollment, read_roster(file))
    enrollment.save(folder)
    book.write(adopted)

    students = enrollment.students.values()
    enrolled = Enrolled([Entry(student.name, student.number, {}) for student in students if student.is_enrolled])
    vars(enrolled).update(vars(enrollment))
    return enrolled


def asked_with(file: Path | None, key: str | None, enrolled: Enrolled) -> ParameterLookup | None:
    """Return a function that looks up a student's exercise parameters, or None if there is neither file nor key."""
    if file is not None:
        shared = read_parameters(file)
        return lambda submission, lesson: select_parameters(shared, lesson)
    if not key:
        return None

    def look_up(submission: Submission, lesson: str) -> Numbers:
        student = enrolled.find(submission)
        seeds = student.seeds if student else []
        return derive_parameters(key, next(iter(seeds), submission.number or submission.name), lesson)

    return look_up
