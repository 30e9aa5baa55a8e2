"""The ways in which an open grade becomes final without running its notebook again."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator

from ...errors import ArgumentError
from .enrollment import Student
from .gradebook import Gradebook
from .overrides import Overrides
from .records import StudentRecord, count_max_points, describe_lessons
from .resolutions import Resolutions


def confirm_grades(
    book: Gradebook, resolutions: Resolutions, references: Iterable[str], lessons: Collection[str]
) -> Iterator[str]:
    """Make the open grades of some students final as they stand, and yield a line on each.

    Points that were recorded before a grade became open stay. To lower them, remove the cause and pass ``--again``.

    Args:
        book: The grade book.
        resolutions: The instructor's decisions, and through them the enrollment.
        references: A name or ID for each student, or "all".
        lessons: The lessons to confirm.

    Raises:
        ArgumentError: Before any change, if a name or ID does not fit exactly one student.
    """
    authors = resolutions.list_authored(book)
    chosen: set[Student] = set()
    for reference in references:
        is_all = reference == "all"
        students = {author for author, _ in authors} if is_all else resolutions.find_students(reference, book)
        if len(students) != 1 and not is_all:
            raise ArgumentError(f"--confirm {reference!r} matches {len(students)} students. Pass one student's ID.")
        chosen |= students
    overrides = Overrides(book, resolutions)
    for author, record in authors:
        if author in chosen:
            open_lessons = overrides.apply(record, resolutions.enrollment.editions).open_lessons
            yield from _confirm(book, record, open_lessons.intersection(lessons), "Confirmed")


def close_surpassed(book: Gradebook, resolutions: Resolutions) -> Iterator[str]:
    """Close the open grades whose authors already have all points from another notebook, and yield a line on each."""
    authors = resolutions.list_authored(book)
    final: defaultdict[tuple[Student, str], float] = defaultdict(int)
    for author, record in authors:
        for notebook in record.books:
            if notebook.is_final:
                final[author, notebook.lesson] = max(final[author, notebook.lesson], notebook.points)
    for author, record in authors:
        editions = {notebook.lesson: notebook.edition for notebook in record.books if notebook.is_open}
        lessons = {lesson for lesson in editions if final[author, lesson] >= count_max_points(editions, only=lesson)}
        yield from _confirm(book, record, lessons, "No longer open, because another notebook has all points")


def _confirm(book: Gradebook, record: StudentRecord, lessons: set[str], title: str) -> Iterator[str]:
    if lessons:
        book.write([record.confirm(lessons)])
        yield f"{title}: {record.student}, {describe_lessons(lessons)}"
