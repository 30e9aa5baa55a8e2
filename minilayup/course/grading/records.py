"""What a student gets: the verdicts on each notebook, and of several for one lesson the best."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from ..exercise import Verdict
from ..lesson import Lesson

OTHER_NUMBERS = "asks with other numbers"  # part of a note


@dataclass(frozen=True)
class Graded:
    """One notebook that was handed in.

    verdicts: {exercise: what its check says}.  notes: what went wrong on the way to them.  digest: of all that was
    handed in with it.
    """

    lesson: str
    file: str
    verdicts: dict[str, Verdict]
    notes: list[str] = field(default_factory=list)
    digest: str = ""

    @property
    def points(self) -> int:
        """One for each graded exercise that has passed."""
        return sum(self.verdicts[id].passed for id in counted(self.lesson) if id in self.verdicts)


@dataclass(frozen=True)
class Marks:
    """One student's work.

    Attributes:
        student: as the folder or the file names them.
        name, number, platform: as the learning platform does; see `received.Student`.
        digest: of all that was handed in last.
        notes: on what is no notebook.
    """

    student: str
    name: str
    number: str = ""
    platform: str = ""
    digest: str = ""
    books: list[Graded] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    def knows(self, digest: str) -> bool:
        """Whether what was handed in with this digest is graded, and nothing has taken its place since."""
        return digest in {self.digest, *(book.digest for book in self.books)}

    def after(self, before: Marks) -> Marks:
        """These marks, and the earlier ones in lessons that were not handed in this time."""
        lessons = {book.lesson for book in self.books}
        return replace(self, books=[*(book for book in before.books if book.lesson not in lessons), *self.books])

    @property
    def best(self) -> dict[str, Graded]:
        """{lesson: the notebook that counts}: the one with the most points, of equal ones the last."""
        found: dict[str, Graded] = {}
        for book in self.books:
            if book.lesson not in found or book.points >= found[book.lesson].points:
                found[book.lesson] = book
        return dict(sorted(found.items()))

    def points(self, lessons: Iterable[str]) -> int:
        """In these lessons together."""
        return sum(book.points for lesson, book in self.best.items() if lesson in lessons)

    @property
    def remarks(self) -> list[str]:
        """All notes, and which notebook counts where there are several."""
        said = list(self.notes)
        for lesson, book in self.best.items():
            said += book.notes
            if sum(other.lesson == lesson for other in self.books) > 1:
                said.append(f"of several notebooks for lesson {lesson} the best one counts: {book.file}")
        return said

    def as_json(self) -> dict[str, Any]:
        """For one line of the book of grades; `from_json` reads it."""
        return asdict(self)


def from_json(said: dict[str, Any]) -> Marks:
    """The `Marks` of a line."""
    books = [
        Graded(**{**book, "verdicts": {id: Verdict(**verdict) for id, verdict in book["verdicts"].items()}})
        for book in said["books"]
    ]
    return Marks(**{**said, "books": books})


def counted(lesson: str) -> list[str]:
    """A lesson's exercises that give a point; the optional ones do not."""
    return [id for id, exercise in Lesson(lesson).exercises.items() if exercise.graded]
