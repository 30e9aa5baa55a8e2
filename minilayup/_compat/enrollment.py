"""The roster functions of ``minilayup.grading.enrolled`` in release ce1e980, implemented on the current grader."""

from __future__ import annotations

from pathlib import Path

from ..course.grading.enrollment import Enrollment
from ..course.grading.gradebook import Gradebook
from ..course.grading.labels import CANVAS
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

    def find(self, one: Submission | StudentRecord) -> Entry | None:
        """Return the entry that has a submission's Canvas ID or name, or None if there is not exactly one."""
        holder = self.get_by_id(CANVAS, one.number) if one.platform == CANVAS else None
        students = [holder] if holder else self.find_by_label(one.name)
        return self.entries[list(self.students).index(students[0].id)] if len(students) == 1 else None


def enrolled_in(folder: Path, file: Path | None) -> Enrolled:
    """Load a grade book's class. If ``file`` is given, make it the roster and save it for later runs."""
    book = Gradebook(folder)
    enrollment, adopted = open_enrollment(book)
    if file is None:
        students = [student for student in enrollment.students.values() if student.is_enrolled]
        return Enrolled([Entry(student.name, student.number, {}, student.ids) for student in students])

    entries = read_roster(file)
    update_roster(enrollment, entries)
    enrollment.save(folder)
    book.write(adopted)
    return Enrolled(entries)


def asked_with(file: Path | None, key: str | None, enrolled: Enrolled) -> ParameterLookup | None:
    """Return a function that looks up a student's exercise parameters, or None if there is neither file nor key."""
    if file is not None:
        shared = read_parameters(file)
        return lambda submission, lesson: select_parameters(shared, lesson)
    if not key:
        return None

    def look_up(submission: Submission, lesson: str) -> Numbers:
        entry = enrolled.find(submission)
        return derive_parameters(key, entry.seed if entry else submission.number or submission.name, lesson)

    return look_up
