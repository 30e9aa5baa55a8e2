"""Grading results per notebook and per submission. The field names are the JSON keys of the grade book."""

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import asdict, dataclass, field, replace
from functools import cache
from operator import attrgetter
from statistics import mode
from typing import Any, Literal

from ..exercise import Exercise, Verdict
from ..lesson import LESSONS, Lesson
from .labels import CANVAS
from .project import PROJECT, list_parts

Status = Literal["graded", "failed", "unmatched", "ignored"]

GRADABLE = (*LESSONS, PROJECT)  # The grader treats the project as a lesson, and its tests as exercises.

NO_SUBMISSION_NOTE = "nothing was handed in"

# The grade book records an open grade and a parameter mismatch only as notes, so their wording must stay recognized.
OPEN_NOTE = "the grade stays open: "
MISMATCH_NOTE = "the notebook for lesson {lesson} does not use the exercise parameters assigned to this student"
LEGACY_MISMATCH_NOTE = "lesson {lesson} asks with other numbers than this student was given"


@dataclass(frozen=True)
class Override:
    """The points that the instructor has given a student for an exercise, in place of the grader's.

    Attributes:
        identity: The `Student.id` of the student.
        student: A description that finds the student if the enrollment has to be rebuilt.
        exercise: An ID such as "04.2", "project 4.3" for a test of the project, or "project 4" for a part.
        points: The points, or None if this entry withdraws an earlier one.
        reason: The reason that the student is given.
    """

    identity: str
    student: str
    exercise: str
    points: float | None
    reason: str

    @property
    def lesson(self) -> str:
        """The lesson of the exercise."""
        return find_lesson(self.exercise)

    @property
    def ids(self) -> list[str]:
        """The IDs of the verdicts that it replaces: a part's tests, or else the exercise itself."""
        tests = get_points(PROJECT) if self.lesson == PROJECT else {}
        return [id for id in tests if id.startswith(f"{self.exercise}.")] or [self.exercise]

    @property
    def max_points(self) -> int:
        """The points that the exercise is worth."""
        return sum(get_points(self.lesson).get(id, 0) for id in self.ids)

    @property
    def is_full(self) -> bool:
        """Whether it awards all points."""
        return self.points == self.max_points

    def overlaps(self, other: Override) -> bool:
        """Return whether both replace the same verdict."""
        return not set(self.ids).isdisjoint(other.ids)

    def __str__(self) -> str:
        return f"{self.exercise} was set to {self.points:g} of {self.max_points} pt by the instructor: {self.reason}"


@dataclass(frozen=True)
class GradedNotebook:
    """The grading result for one notebook, or for one copy of the project's package.

    Attributes:
        lesson: The lesson number, such as "04", or "project".
        file: The name of the notebook or package. It is "" in a result that only holds overrides.
        verdicts: The verdict for each exercise ID.
        notes: Problems found while reading or running the notebook.
        digest: The `StudentRecord.digest` that it was graded under, or "" if grading or a regrade is incomplete.
        origin: The name of the submitted file that it is or was unpacked from.
        in_doubt: The IDs of the exercises that left the grade open. Formats before 4 lack them.
        overrides: The author's overrides for the lesson. `Overrides` adds them, and they are not stored here.
    """

    lesson: str
    file: str
    verdicts: dict[str, Verdict]
    notes: list[str] = field(default_factory=list)
    digest: str = ""
    origin: str = ""
    in_doubt: list[str] = field(default_factory=list)
    overrides: list[Override] = field(default_factory=list)

    @property
    def points(self) -> float:
        """The points of the overrides, and of the other exercises that passed."""
        return self.count_points(get_points(self.lesson))

    def count_points(self, ids: Collection[str]) -> float:
        """Return the points for some graded exercises."""
        passed = [id for id, verdict in self.verdicts.items() if verdict.passed and id in ids]
        earned = [get_points(self.lesson)[id] for id in passed if not self.find_override(id)]
        given = [override.points or 0 for override in self.overrides if all(id in ids for id in override.ids)]
        return sum_points([*earned, *given])

    def find_override(self, id: str) -> Override | None:
        """Return the override that replaces the verdict on an exercise, or None."""
        return next((override for override in self.overrides if id in override.ids), None)

    @property
    def undecided(self) -> list[str]:
        """The IDs of the exercises that keep an open grade open. If they were not recorded, any that failed may."""
        graded = [id for id in self.verdicts if id in get_points(self.lesson)]
        doubts = self.in_doubt or [id for id in graded if not self.verdicts[id].passed] or graded
        return [id for id in graded if id in doubts and not self.find_override(id)]

    @property
    def is_open(self) -> bool:
        """Whether the points do not count yet, because a limit or a failure may have cost one."""
        return any(note.startswith(OPEN_NOTE) for note in self.notes)

    @property
    def is_final(self) -> bool:
        """Whether neither this result nor its regrade is open or incomplete."""
        return bool(self.digest) and not self.is_open

    def confirm(self) -> GradedNotebook:
        """Return a copy whose points count."""
        return replace(self, notes=[note for note in self.notes if not note.startswith(OPEN_NOTE)])

    @property
    def edition(self) -> int:
        """The edition of the lesson that the notebook belongs to, which determines the exercises with a verdict."""
        exercises = get_exercises(self.lesson)
        return max((exercises[id].edition for id in self.verdicts if id in exercises), default=1)


@dataclass(frozen=True)
class StudentRecord:
    """The result for one submission. `ClassResults` combines them into one record per student.

    Attributes:
        student: The label taken from the submission's folder or file name.
        name: The name in that label.
        number: The learning platform's ID in that label, or "".
        platform: "canvas", "moodle" or "".
        digest: The hash of the files and of the settings that they were graded with, or "" if grading is incomplete.
        books: The results for all notebooks.
        notes: Problems that belong to no graded notebook, such as unreadable files.
        status: "graded", "failed" if the grader could not finish, a file is too large or a grade is open,
            "unmatched" if the author is unknown, or "ignored".
        identity: The `Student.id` of the author, or "".
        candidates: For an unmatched submission, the IDs of the students who may be its author.
        fingerprint: The hash of the files alone. It is "" in format 1, where a record covers all files with its label.
        source: The folder or archive that was graded, relative to the grade book.
        assignment: The lessons of its notebooks, such as "04" or "04+05". For Moodle, those of the whole download.
        files: The names of the submitted files.
    """

    student: str
    name: str
    number: str = ""
    platform: str = ""
    digest: str = ""
    books: list[GradedNotebook] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    status: Status = "graded"
    identity: str = ""
    candidates: list[str] = field(default_factory=list)
    fingerprint: str = ""
    source: str = ""
    assignment: str = ""
    files: list[str] = field(default_factory=list)

    @property
    def key(self) -> tuple[str, str, str]:
        """The record's unique key in a grade book: name, number and fingerprint."""
        return self.name, self.number, self.fingerprint

    @property
    def lessons(self) -> set[str]:
        """The lessons of the submission's assignment."""
        return split_assignment(self.assignment)

    @property
    def system(self) -> str:
        """For a submission on a platform, the key in `Enrollment.accounts` that its number belongs to."""
        return self.platform if self.platform == CANVAS else self.assignment

    @property
    def is_pending(self) -> bool:
        """Whether the submission still needs to be graded."""
        return self.status in ("failed", "unmatched")

    @property
    def open_lessons(self) -> set[str]:
        """The lessons whose grade is open."""
        return {notebook.lesson for notebook in self.books if notebook.is_open}

    def confirm(self, lessons: Collection[str] = GRADABLE) -> StudentRecord:
        """Return a copy in which the open grades of these lessons are final as they stand."""
        record = replace(self, books=[book.confirm() if book.lesson in lessons else book for book in self.books])
        # Without a digest, grading has failed for another reason too.
        return replace(record, status="graded") if self.digest and not record.open_lessons else record

    def has_digest(self, digest: str) -> bool:
        """Return whether the files and settings with this hash have been graded."""
        return digest == self.digest or any(notebook.digest == digest for notebook in self.books)

    def has_parameter_mismatch(self) -> bool:
        """Return whether a lesson's best notebook was solved with exercise parameters other than the assigned ones."""
        return any(
            template.format(lesson=lesson) in notebook.notes
            for lesson, notebook in self.best.items()
            for template in (MISMATCH_NOTE, LEGACY_MISMATCH_NOTE)
        )

    def drop_regraded(self, earlier: Iterable[GradedNotebook]) -> list[GradedNotebook]:
        """Return earlier results without those that this record replaces as their regrade.

        If it leaves a lesson open, the results for that lesson stay, but lose the digest that makes them current.
        """
        kept = [book for book in earlier if book.lesson not in self.best.keys() - self.open_lessons]
        return [replace(book, digest="") if book.lesson in self.open_lessons else book for book in kept]

    def carry_over(self, previous: Iterable[GradedNotebook]) -> StudentRecord:
        """Return a copy with the previous results that have more points, or whose lesson it lacks or leaves open.

        Its status is "failed" if a grade is then open.
        """
        best = self.confirm().best
        retained = []
        for notebook in previous:
            if notebook.lesson not in best or (notebook.lesson in self.open_lessons and not notebook.is_open):
                retained.append(notebook)
            elif notebook.points > best[notebook.lesson].points:
                retained.append(notebook if notebook.lesson in self.open_lessons else notebook.confirm())
        record = replace(self, books=retained + self.books)
        return replace(record, status="failed") if record.open_lessons else record

    @property
    def best(self) -> dict[str, GradedNotebook]:
        """The highest-scoring notebook for each lesson, unless its grade is open. The last notebook wins a tie."""
        ranked = sorted(self.books, key=attrgetter("lesson", "points"))
        return {notebook.lesson: notebook for notebook in ranked if not notebook.is_open}

    def points(self, lessons: Iterable[str]) -> float:
        """Return the student's total points in the given lessons."""
        return sum_points(notebook.points for lesson, notebook in self.best.items() if lesson in lessons)

    @property
    def overrides(self) -> list[Override]:
        """The overrides in all lessons."""
        return sorted({override for book in self.books for override in book.overrides}, key=attrgetter("exercise"))

    @property
    def remarks(self) -> list[str]:
        """The notes to show to the student, including which notebook counts if a lesson has several."""
        remarks = list(self.notes)
        for lesson, notebook in self.best.items():
            remarks += notebook.notes
            others = [other for other in self.books if other.lesson == lesson]
            if any((other.file, other.verdicts) != (notebook.file, notebook.verdicts) for other in others):
                remarks.append(
                    f"{describe_lessons([lesson])} has several results, and the best one counts: {notebook.file}"
                )
        for notebook in self.books:
            if notebook.is_open:
                subject = notebook.file or describe_lessons([notebook.lesson])
                doubts = f" (in doubt: {', '.join(notebook.undecided)})" if notebook.undecided else ""
                remarks += [f"{subject} has {notebook.points} pt so far{doubts}", *notebook.notes]
        return remarks


def to_json(record: StudentRecord) -> dict[str, Any]:
    """Return the JSON object of a student record's line in the grade book."""
    data = asdict(record)
    for notebook in data["books"]:
        del notebook["overrides"]
    return data


def from_json(data: dict[str, Any]) -> StudentRecord:
    """Build a student record from the JSON object of one grade book line, which is consumed."""
    notebooks = []
    for notebook in data.pop("books"):
        verdicts = {id: Verdict(**verdict) for id, verdict in notebook.pop("verdicts").items()}
        notebooks.append(GradedNotebook(**notebook, verdicts=verdicts))
        if notebook["lesson"] not in GRADABLE:
            raise ValueError(f"there is no lesson {notebook['lesson']}")
    return StudentRecord(**data, books=notebooks)


def sum_points(points: Iterable[float]) -> float:
    """Add up points. A whole number is returned as an `int`, so that the reports show 2 instead of 2.0."""
    total = sum(points)
    return int(total) if total.is_integer() else total


def find_lesson(exercise: str) -> str:
    """Return the lesson in an exercise's ID, such as "04" for "04.2" and "project" for "project 4.3"."""
    return exercise.replace(" ", ".").partition(".")[0]


def describe_lessons(lessons: Iterable[str], conjunction: str = "and") -> str:
    """Return a phrase such as "lesson 04 and 05" or "the project"."""
    ordered = sorted(lessons)
    names = f" {conjunction} ".join(f"the {lesson}" if lesson == PROJECT else lesson for lesson in ordered)
    return names if ordered == [PROJECT] else f"lesson {names}"


def join_assignment(lessons: Iterable[str]) -> str:
    """Return the name of the assignment that consists of these lessons, such as "04+05"."""
    return "+".join(sorted(set(lessons)))


def split_assignment(assignment: str) -> set[str]:
    """Return the lessons of an assignment."""
    return set(assignment.split("+")) - {""}


def list_lessons(records: Iterable[StudentRecord]) -> set[str]:
    """Return the lessons of the records' assignments."""
    return {lesson for record in records for lesson in record.lessons}


def find_main_assignment(assignments: Iterable[str], default: str = "") -> str:
    """Return the most common assignment that has any lessons. The first one wins a tie."""
    return mode(list(filter(None, assignments)) or [default])


@cache
def get_exercises(lesson: str, edition: float = math.inf) -> Mapping[str, Exercise]:
    """Return the exercises of a lesson's edition by ID, with their default parameters. It defaults to the latest."""
    exercises = {} if lesson == PROJECT else Lesson(lesson).exercises
    return {id: exercise for id, exercise in exercises.items() if exercise.edition <= edition}


@cache
def get_points(lesson: str, edition: float = math.inf) -> Mapping[str, int]:
    """Return the points of a lesson's graded exercises, or of the project's tests, by ID."""
    if lesson == PROJECT:
        return {id: part.points_per_test for part in list_parts() for id in part.tests}
    return {id: 1 for id, exercise in get_exercises(lesson, edition).items() if exercise.graded}


def list_graded_exercises(lesson: str, edition: float = math.inf) -> list[str]:
    """Return the IDs of a lesson's exercises that are worth points, leaving out the optional ones."""
    return list(get_points(lesson, edition))


def count_max_points(editions: Mapping[str, int], only: str | None = None) -> int:
    """Return the highest possible total of points.

    Args:
        editions: The edition of each lesson.
        only: The one lesson to count. Default: all.
    """
    return sum(sum(get_points(lesson, editions[lesson]).values()) for lesson in editions if only in (None, lesson))
