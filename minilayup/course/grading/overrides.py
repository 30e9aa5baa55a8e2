"""The points that the instructor has set by hand.

An override belongs to a student instead of a submission, and the grader's results are stored without it. It therefore
survives every regrade, and withdrawing it restores the grader's result.
"""

import math
from collections import defaultdict
from collections.abc import Mapping, Set
from dataclasses import replace

from ...errors import ArgumentError
from .enrollment import Student
from .gradebook import FILE, Gradebook
from .records import GradedNotebook, Override, StudentRecord, describe_lessons, get_points, list_graded_exercises
from .resolutions import Resolutions
from .text import to_printable


class Overrides:
    """The overrides of a grade book that are in force.

    Args:
        book: The grade book.
        resolutions: The instructor's decisions on authors, and through them the enrollment.

    Attributes:
        by_student: The overrides of each student who has any.

    Raises:
        ArgumentError: If the student of an override is unknown, because the enrollment has been deleted.
    """

    def __init__(self, book: Gradebook, resolutions: Resolutions) -> None:
        self._book = book
        self._resolutions = resolutions
        self.by_student: dict[Student, list[Override]] = {}
        self._history: defaultdict[Student, set[str]] = defaultdict(set)
        for override in book.overrides:
            self._replay(override)

    def select(self, student: Student, lesson: str, editions: Mapping[str, int]) -> list[Override]:
        """Return a student's overrides for the exercises that a lesson has in these editions."""
        graded = get_points(lesson, editions.get(lesson, math.inf)).keys()
        return [override for override in self.by_student.get(student, []) if graded >= set(override.ids)]

    def apply(self, record: StudentRecord, editions: Mapping[str, int]) -> StudentRecord:
        """Return a result with its author's overrides. A grade that they settle is no longer open."""
        author = self._resolutions.find_author(record)
        if author is None or author not in self.by_student:
            return record

        def apply_to(notebook: GradedNotebook) -> GradedNotebook:
            notebook = replace(notebook, overrides=self.select(author, notebook.lesson, editions))
            graded = get_points(notebook.lesson, editions.get(notebook.lesson, math.inf))
            is_settled = notebook.is_open and notebook.overrides and self._is_settled(author, notebook, graded.keys())
            return notebook.confirm() if is_settled else notebook

        applied = replace(record, books=list(map(apply_to, record.books)))
        return applied.confirm() if record.open_lessons and not applied.open_lessons else applied

    def make(self, student: Student, exercise: str, points: float | None, reason: str, edition: int) -> Override:
        """Return an override for `Gradebook.add_override`. It replaces an earlier one for the same exercise.

        Args:
            student: The student.
            exercise: The ID of an exercise, or of a test or part of the project.
            points: The points, or None to withdraw the override.
            reason: The reason to give the student.
            edition: The lesson's edition that the class is graded on.

        Raises:
            ArgumentError: If the exercise cannot have these points or has nothing to withdraw.
        """
        label = str(student) if student.ids else student.name
        reason = to_printable("\n".join(reason.strip().splitlines()))
        override = Override(student.id, label, exercise, points, reason)
        if points is not None:
            self._check(student, override, points, edition)
        elif exercise not in self._history[student]:  # Repeating a withdrawal completes an interrupted one.
            existing = ", ".join(other.exercise for other in self.by_student.get(student, [])) or "none"
            raise ArgumentError(f"{student} has no override for {exercise!r}. This student's overrides: {existing}.")
        return override

    def _is_settled(self, author: Student, notebook: GradedNotebook, graded: Set[str]) -> bool:
        """Return whether the overrides cover all that is in doubt, or all that a final notebook of the author lacks."""
        remaining = {id for id in graded if not notebook.find_override(id)}
        return graded.isdisjoint(notebook.undecided) or any(
            remaining <= {id for id, verdict in other.verdicts.items() if verdict.passed}
            for student, record in self._resolutions.list_authored(self._book)
            for other in record.books
            if student is author and other.is_final
        )

    def _check(self, student: Student, override: Override, points: float, edition: int) -> None:
        graded = list_graded_exercises(override.lesson, edition)
        if any(id not in graded for id in override.ids):
            raise ArgumentError(
                f"{override.exercise!r} is not a graded exercise of {describe_lessons([override.lesson])} in this "
                f"class. Choose one of {', '.join(graded)}."
            )
        if not 0 <= points <= override.max_points or points % 0.5:
            raise ArgumentError(
                f"--points {points} is not possible for {override.exercise}. "
                f"Pass a multiple of 0.5 from 0 to {override.max_points}."
            )
        for other in self.by_student.get(student, []):
            if other.exercise != override.exercise and other.overlaps(override):
                raise ArgumentError(
                    f"{student} has an override for {other.exercise}, which overlaps {override.exercise}. "
                    "Change that one, or --withdraw it first."
                )

    def _replay(self, override: Override) -> None:
        student = self._find_student(override)
        self._history[student].add(override.exercise)
        earlier = self.by_student.pop(student, [])
        if override.points is None:
            current = [other for other in earlier if other.exercise != override.exercise]
        else:  # Those of two students who have been merged can overlap.
            current = [*(other for other in earlier if not other.overlaps(override)), override]
        if current:
            self.by_student[student] = current

    def _find_student(self, override: Override) -> Student:
        enrollment = self._resolutions.enrollment
        known = enrollment.students.get(override.identity)
        students = [known] if known else enrollment.find_by_reference(override.student)
        if len(students) != 1:
            raise ArgumentError(
                f"The override of {override.exercise} for {override.student} fits {len(students)} students. "
                f"Pass a --roster with that student to the grader, or delete the override's lines from {FILE}."
            )
        return self._resolutions.resolve(students[0])
