"""Moodle's participant numbers, which identify a student only within one assignment."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

from .enrollment import Student
from .labels import CANVAS
from .records import StudentRecord, join_assignment, split_assignment
from .resolutions import Resolutions


@dataclass
class Participants:
    """The choice of the assignment that a download belongs to, and of the participant numbers that are valid for it.

    An assignment is named after its lessons. Whether two sets of numbers belong to the same assignment is decided by
    comparing the names that go with them. The outcome is stored in `Enrollment.accounts`.

    Attributes:
        resolutions: The instructor's decisions, and through them the enrollment.
        worksheet: The student ID for each participant number of the roster, if it is a Moodle worksheet.
        find_named: Returns the students whom a submission's name may mean.
        earlier_authors: The authors of the submissions that have been matched before, by `StudentRecord.key`.
        may_shrink: Whether a download may redefine its assignment to have fewer lessons, which lowers its grades.
        is_worksheet_used: Whether the worksheet has turned out to belong to an assignment of the download.
    """

    resolutions: Resolutions
    worksheet: Mapping[str, str]
    find_named: Callable[[StudentRecord], list[Student]]
    earlier_authors: Mapping[tuple[str, str, str], Student]
    may_shrink: bool = False
    is_worksheet_used: bool = False

    def open_download(self, assignment: str, records: Collection[StudentRecord]) -> str:
        """Select the assignment of a Moodle download that has notebooks for these lessons, and return its name."""
        enrollment = self.resolutions.enrollment
        lessons = split_assignment(assignment)
        numbers: dict[str, str] = {}
        elsewhere: set[str] = set()  # The lessons of other assignments.
        for other in enrollment.find_assignments(assignment):
            if self._is_same_numbering(enrollment.accounts[other], records):
                numbers |= enrollment.accounts.pop(other)
                if not self.may_shrink:
                    lessons |= split_assignment(other)
            else:
                elsewhere |= split_assignment(other)
        assignment = join_assignment(lessons - elsewhere or lessons)  # Students also upload last week's notebook.

        # For another section or a second attempt, the students who are not in the download keep their numbers.
        taken = {record.number for record in records}
        named = {student.id for record in records for student in self.find_named(record)}
        earlier = enrollment.accounts.get(assignment, {})
        kept = {number: id for number, id in earlier.items() if number not in taken and id not in named}
        enrollment.accounts[assignment] = kept | numbers
        enrollment.assignment = assignment

        if self._is_same_numbering(self.worksheet, records):
            self._add_worksheet(assignment)
        return assignment

    def open_for_email(self, assignment: str) -> None:
        """Select the Moodle assignment, if there is one, for notebooks that arrived outside the platform."""
        enrollment = self.resolutions.enrollment
        lessons = split_assignment(assignment)
        known = enrollment.find_assignments(assignment)
        if not assignment or not (known or self.worksheet):
            return
        assignment = max(known, key=lambda other: len(lessons & split_assignment(other)), default=assignment)
        enrollment.assignment = assignment
        numbers = enrollment.accounts.setdefault(assignment, {})
        if not numbers or _agrees(numbers, self.worksheet):
            self._add_worksheet(assignment)

    def _add_worksheet(self, assignment: str) -> None:
        """Add the worksheet's numbers to an assignment, unless they are known to belong to another one."""
        accounts = self.resolutions.enrollment.accounts
        others = [numbers for system, numbers in accounts.items() if system not in (CANVAS, assignment, "")]
        if self.worksheet and not any(_agrees(numbers, self.worksheet) for numbers in others):
            listed = set(self.worksheet.values())
            accounts[assignment] = {number: id for number, id in accounts[assignment].items() if id not in listed}
            accounts[assignment].update(self.worksheet)
            self.is_worksheet_used = True

    def _is_same_numbering(self, numbers: Mapping[str, str], records: Collection[StudentRecord]) -> bool:
        """Return whether participant numbers belong to the assignment of a download, judging by the names."""
        students = self.resolutions.enrollment.students
        holders = {number: self.resolutions.resolve(students[id]) for number, id in numbers.items()}
        numbered = set(holders.values())
        num_same = 0
        num_different = 0
        for record in records:
            holder = holders.get(record.number)
            named = self.find_named(record)
            if holder is not None and (holder in named or holder is self.earlier_authors.get(record.key)):
                num_same += 1
            elif holder is not None and named:
                return False
            elif named and numbered.issuperset(named):
                num_different += 1
        return num_different <= num_same


def _agrees(numbers: Mapping[str, str], worksheet: Mapping[str, str]) -> bool:
    """Return whether a worksheet shares students with ``numbers`` and has the same number for each of them."""
    listed = set(worksheet.values())
    shared = [worksheet.get(number) == id for number, id in numbers.items() if id in listed]
    return bool(shared) and all(shared)
