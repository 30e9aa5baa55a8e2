"""The file in which the instructor says whose an unmatched submission is."""

import hashlib
import re
from collections.abc import Iterable
from functools import lru_cache
from pathlib import Path

from ...errors import ArgumentError
from .enrollment import Enrollment, Student
from .labels import CANVAS
from .names import split_words
from .records import StudentRecord
from .roster import normalize_id
from .tables import write_csv
from .text import Row, parse_table, read_text

FILE = "matches.csv"
COLUMNS = ("submission", "student", "candidates", "reason", "file")
IGNORE = "ignore"
NEW = "new"
CANVAS_KEY = re.compile(r"canvas id (\d+)")
FILES_KEY = re.compile(r"#[0-9a-f]{11}$")


class Resolutions:
    """The instructor's decisions, applied to an enrollment.

    The column "submission" holds a key: a name, which applies to every submission under that name, "Canvas ID 377",
    or the result of `make_files_key`. A key that names a student who is not on the roster merges that student into
    the one in the column "student". Decisions are reapplied on each run, so editing a row corrects them.

    Args:
        folder: The grade book's folder.
        enrollment: The class. Students for rows that say "new" are added, and Canvas IDs are reassigned.

    Attributes:
        problems: For each key whose row names no student or several, an explanation.

    Raises:
        ArgumentError: If the file cannot be parsed or contradicts itself.
    """

    def __init__(self, folder: Path, enrollment: Enrollment) -> None:
        self.file = folder / FILE
        self.enrollment = enrollment
        self.problems: dict[str, str] = {}
        self._header = list(COLUMNS)
        self._rows: list[dict[str, str]] = []
        self._decisions: dict[str, Student | None] = {}  # None stands for "ignore".
        self._merged: dict[Student, Student] = {}
        self._open: set[str] = set()
        self._lines: dict[str, int] = {}  # Of the answered rows that merge no students.
        if self.file.exists():
            self._load()

    def __contains__(self, key: str) -> bool:
        return normalize_key(key) in self._decisions

    def __getitem__(self, key: str) -> Student | None:
        """Return the student that a key is assigned to, or None if it is to be ignored."""
        student = self._decisions[normalize_key(key)]
        return student and self.resolve(student)

    def resolve(self, student: Student) -> Student:
        """Return the student that this one was merged into, or else this one."""
        seen = set()
        while student in self._merged and student not in seen:
            seen.add(student)
            student = self._merged[student]
        return student

    def list_seeds(self, student: Student) -> tuple[list[str], list[str]]:
        """Return the seeds and the legacy seeds of a student and of those who were merged into that student."""
        group = [student, *(other for other in self._merged if self.resolve(other) is student)]
        seeds = [seed for member in group for seed in member.seeds]
        return seeds, [seed for member in group for seed in member.legacy_seeds]

    def find_key(self, record: StudentRecord) -> str | None:
        """Return the key of the row that applies to exactly this submission or to its Canvas account, or None."""
        return (
            next((key for key in list_keys(record, with_name=False) if key in self), None) if self._decisions else None
        )

    def is_open(self, record: StudentRecord) -> bool:
        """Return whether a submission has a row without an answer, for example because the instructor cleared it."""
        return bool(self._open) and any(normalize_key(key) in self._open for key in list_keys(record))

    def is_confirmed(self, student: Student) -> bool:
        """Return whether a row names this student."""
        return student in self._decisions.values()

    def list_authored(self, records: Iterable[StudentRecord]) -> list[tuple[Student, StudentRecord]]:
        """Return the stored results that have an author, each after that author."""
        return [(author, record) for record in records if (author := self.find_author(record))]

    def find_students(self, reference: str, records: Iterable[StudentRecord]) -> set[Student]:
        """Return the students whom the instructor may mean by a name, an ID or the label of a stored result."""
        authors = self.list_authored(record for record in records if record.student == reference)
        return {*(author for author, _ in authors), *map(self.resolve, self.enrollment.find_by_reference(reference))}

    def list_warnings(self, records: Iterable[StudentRecord]) -> list[str]:
        """Describe the rows that have no effect on any of a grade book's records."""
        unused = {key: line for key, line in self._lines.items() if key not in self.problems}
        for record in records if unused else []:
            author = self.find_author(record)
            for key in map(normalize_key, list_keys(record)):
                if key in unused and (self[key] is author or self.find_key(record)):
                    del unused[key]
        fix = "Copy the value of 'submission' from files.csv, and grade that download again"
        return [*self.problems.values(), *(f"line {line} of {FILE} has no effect. {fix}" for line in unused.values())]

    def find_author(self, record: StudentRecord) -> Student | None:
        """Return the author of a stored result, or None if the result is unmatched or ignored."""
        if record.status in ("unmatched", "ignored"):
            return None
        if key := self.find_key(record):
            return self[key]
        return self.resolve(self.enrollment.students[record.identity])

    def save(self, questions: Iterable[dict[str, str]], open_keys: Iterable[str]) -> None:
        """Add the new rows among ``questions``, and drop the unanswered rows whose keys are not among ``open_keys``."""
        new = {normalize_key(question["submission"]): question for question in questions}
        kept = {*map(normalize_key, open_keys), *new}
        rows = [row for row in self._rows if row["student"].strip() or normalize_key(row["submission"]) in kept]
        existing = {normalize_key(row["submission"]) for row in rows}
        rows += [question for key, question in new.items() if key not in existing]

        if rows != self._rows:
            header = dict.fromkeys([*self._header, *COLUMNS])
            table = [[row.get(column, "") for column in header] for row in rows]
            # Excel needs the byte order mark to detect UTF-8.
            write_csv(self.file, [header, *table], encoding="utf-8-sig")

    def _load(self) -> None:
        text = read_text(self.file)
        table = parse_table(self.file, text, _score_header)
        if not table:
            if text.strip():
                raise ArgumentError(f"{str(self.file)!r} has no header. Add the line: {','.join(COLUMNS)}")
            return
        self._header = [_normalize_column(cell) or f"column {index + 1}" for index, cell in enumerate(table[0].cells)]

        answers: dict[str, tuple[str, str]] = {}  # key -> submission, student
        for row in table[1:]:
            cells = self._parse_row(row)
            self._rows.append(cells)
            submission = cells["submission"].strip()
            student = cells["student"].strip()
            key = normalize_key(cells["submission"])
            if not student:
                self._open.add(key)
                continue
            line = self._lines.setdefault(key, row.line)
            _, earlier = answers.setdefault(key, (submission, student))
            if earlier != student:
                raise ArgumentError(
                    f"Lines {line} and {row.line} of {str(self.file)!r} assign {cells['submission']!r} to "
                    "different students. Delete one of them."
                )

        questions = {normalize_key(row["submission"]) for row in self._rows if row.get("reason")}
        # New students come first, because other rows may refer to them.
        for key in sorted(answers, key=lambda key: answers[key][1].lower() != NEW):
            self._decide(key, *answers[key], is_question=key in questions)

    def _parse_row(self, row: Row) -> dict[str, str]:
        if any(cell.strip() for cell in row.cells[len(self._header) :]):
            raise ArgumentError(
                f"Line {row.line} of {str(self.file)!r} has more cells than the header. "
                'Put names that contain a comma in quotes, as in "Berg, Anna".'
            )
        return dict.fromkeys(self._header, "") | dict(zip(self._header, row.cells))

    def _decide(self, key: str, submission: str, answer: str, is_question: bool) -> None:
        if answer.lower() == IGNORE:
            self._decisions[key] = None
            return

        account = CANVAS_KEY.fullmatch(key)
        duplicate = self._find_duplicate(submission, account, is_exact=is_question or answer.lower() == NEW)
        if answer.lower() == NEW:
            id = f"s{hash_key(key)}"
            name = FILES_KEY.sub("", submission).strip(" '")
            students = [self.enrollment.students.get(id) or duplicate or self.enrollment.add(name, id=id)]
        else:
            students = self.enrollment.find_by_reference(answer.lstrip("'"))
            students = [student for student in students if student is not duplicate] or students
        if len(students) != 1:
            found = f"several students: {' / '.join(map(str, students[:5]))}" if students else "no student"
            self.problems[key] = f"line {self._lines[key]} of {FILE} says {answer!r}, which matches {found}"
            return
        chosen = students[0]
        self._decisions[key] = chosen
        if duplicate is not None and duplicate is not chosen:
            self._merged[duplicate] = chosen
            del self._lines[key]
        elif account and account[1] in self.enrollment.accounts[CANVAS]:
            self.enrollment.accounts[CANVAS][account[1]] = chosen.id

    def _find_duplicate(self, submission: str, account: re.Match[str] | None, is_exact: bool) -> Student | None:
        """Return the one student whom a key names and who is not on the roster. Only such a student can be merged."""
        if account:
            holder = self.enrollment.get_by_id(CANVAS, account[1])
            return holder if holder and not holder.is_enrolled else None
        unlisted = [student for student in self.enrollment.find_by_label(submission) if not student.is_enrolled]
        if is_exact:  # A question about "Wei Li" says nothing about "Li Wei".
            unlisted = [student for student in unlisted if split_words(submission) in map(split_words, student.names)]
        return unlisted[0] if len(unlisted) == 1 else None


def list_keys(record: StudentRecord, with_name: bool = True) -> list[str]:
    """Return the keys that can apply to a submission, from the most to the least specific."""
    keys = [make_files_key(record)]
    if record.platform == CANVAS:
        return [*keys, make_canvas_key(record.number), record.student]
    return [*keys, record.name] if with_name and record.name else keys


def make_files_key(record: StudentRecord) -> str:
    """Return the key that applies to exactly these files, such as "John Smith #3fa2b1c0d94"."""
    return f"{record.name or record.student} #{hash_key(repr(record.key))}"


def make_canvas_key(number: str) -> str:
    """Return the key that applies to every submission of a Canvas account."""
    return f"Canvas ID {number}"


def hash_key(key: str) -> str:
    """Return a short, reproducible hash of a text."""
    return hashlib.sha256(key.encode()).hexdigest()[:11]


@lru_cache(maxsize=1 << 16)
def normalize_key(key: str) -> str:
    """Normalize a key so that it survives being saved by a spreadsheet application."""
    if match := FILES_KEY.search(key.strip()):  # The name before it may have lost characters.
        return match[0]
    return " ".join(map(normalize_id, split_words(key))) or key.strip(" '")


def _normalize_column(cell: str) -> str:
    name = cell.strip()
    return name.lower() if name.lower() in COLUMNS else name


def _score_header(rows: list[Row]) -> int:
    return {"submission", "student"}.issubset(map(_normalize_column, rows[0].cells))
