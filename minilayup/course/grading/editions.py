"""The edition and the release that a submitted notebook belongs to.

A later edition of a lesson adds exercises, which must not change the totals of earlier handouts.
"""

import re
from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import replace
from statistics import multimode

from ..._version import __version__
from ..exercise import Exercise
from .records import GradedNotebook, StudentRecord, get_exercises

STATED_RELEASE = re.compile(r"This notebook needs minilayup (\d+)\.(\d+)")  # From `handout.VERSION_CHECK`.
LAST_FOR_ALL_HANDOUTS = (0, 12, 3)  # This release also grades the handouts of all earlier ones.


def find_exercises(lesson: str, cells: Sequence[str]) -> Mapping[str, Exercise]:
    """Return the exercises of the latest edition that a notebook's code cells mention, by ID."""
    editions = [exercise.edition for id, exercise in get_exercises(lesson).items() if is_mentioned(id, cells)]
    return get_exercises(lesson, max(editions, default=1))


def is_mentioned(id: str, cells: Iterable[str]) -> bool:
    """Return whether any cell has an exercise's answer variable, or its ID in quotes."""
    return any(re.search(rf"""\banswer_{id.replace(".", "_")}\b|["']{re.escape(id)}["']""", cell) for cell in cells)


def find_other_release(cells: Sequence[str]) -> str | None:
    """Return the release that grades a notebook, such as "0.12.3", or None if the notebook states this release.

    A student's copy of the lessons states no release, so it may be from any.
    """
    match = STATED_RELEASE.search("\n".join(cells))
    stated = match.groups() if match else ()
    if list(stated) == __version__.split(".")[:2]:
        return None
    return ".".join(map(str, max(tuple(map(int, stated)), LAST_FOR_ALL_HANDOUTS)))


def choose_editions(authored: Iterable[tuple[Hashable, StudentRecord]], reported: Mapping[str, int]) -> dict[str, int]:
    """Return the edition that most students submitted, for each submitted lesson. The earlier edition wins a tie.

    It is never earlier than the one that was ``reported`` for the lesson, because that would take points away.
    """
    owned: defaultdict[Hashable, list[GradedNotebook]] = defaultdict(list)
    for author, record in authored:
        owned[author] += record.books

    submitted = defaultdict(list)
    for books in owned.values():
        for lesson, best in StudentRecord("", "", books=books).confirm().best.items():
            submitted[lesson].append(best.edition)
    return {lesson: max(min(multimode(submitted[lesson])), reported.get(lesson, 1)) for lesson in sorted(submitted)}


def apply_editions(record: StudentRecord, editions: Mapping[str, int]) -> StudentRecord:
    """Return a student's record with verdicts for exactly the exercises of these lessons and editions."""
    books = [_apply_edition(book, editions[book.lesson]) for book in record.books if book.lesson in editions]
    return replace(record, books=books)


def _apply_edition(book: GradedNotebook, edition: int) -> GradedNotebook:
    if book.edition == edition:
        return book

    exercises = get_exercises(book.lesson, edition)
    verdicts = {id: book.verdicts.get(id, exercise.grade(...)) for id, exercise in exercises.items()}
    differing = ", ".join(sorted(verdicts.keys() ^ book.verdicts.keys()))
    if book.edition > edition:
        note = f"exercise {differing} does not count, because the handout that most of the class submitted lacks it"
    else:
        note = f"the notebook lacks exercise {differing}, which is part of the handout that most of the class submitted"
    return replace(book, verdicts=verdicts, notes=[*book.notes, note])
