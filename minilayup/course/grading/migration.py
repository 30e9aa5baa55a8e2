"""Opening of a grade book's enrollment, including the migration from format 1.

Format 1 has no student identities. It stores the latest roster in roster.json and one record per label.
"""

import json
import re
import unicodedata
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path

from ...errors import ArgumentError
from ..lesson import LESSONS
from . import enrollment as enrollment_module
from .enrollment import Enrollment, Student
from .files import hash_files
from .gradebook import Gradebook, explain_corruption
from .labels import MOODLE
from .matching import Matcher
from .records import StudentRecord, join_assignment
from .resolutions import Resolutions
from .roster import Entry, parse_roster
from .roster_update import update_roster
from .settings import Settings
from .submissions import Submission
from .text import Row, drop_repeats

ROSTER_FILE = "roster.json"
# The lessons of release ce1e980, whose grade books must not be regraded.
EARLIER_LESSONS = [lesson for lesson in LESSONS if lesson != "13"]


def open_enrollment(book: Gradebook) -> tuple[Enrollment, list[StudentRecord]]:
    """Load a grade book's enrollment and find an author for each result that has none. Nothing is written.

    Returns:
        The enrollment, and updated copies of the records that had no author.
    """
    worksheet: Mapping[str, str] = {}
    owners: dict[str, Student] = {}
    if (book.folder / enrollment_module.FILE).exists():
        enrollment = Enrollment.load(book.folder)
    else:
        enrollment = Enrollment()
        if (book.folder / ROSTER_FILE).exists():
            entries = _read_stored_roster(book.folder / ROSTER_FILE)
            worksheet = update_roster(enrollment, entries).worksheet
            owners = _index_as_format_1(entries, enrollment.enrolled)

    students = enrollment.students
    records = [record for record in book if record.status in ("graded", "failed") and record.identity not in students]
    return enrollment, _adopt(book.folder, enrollment, _add_assignments(records), worksheet, owners) if records else []


def _read_stored_roster(file: Path) -> list[Entry]:
    """Read the roster of format 1, and parse its rows again because it does not say what kind of ID a number is."""
    with explain_corruption(repr(str(file)), "Delete it and pass --roster."):
        entries = [Entry(fields["name"], fields["number"], fields["row"]) for fields in json.loads(file.read_bytes())]

    header = drop_repeats(column for entry in entries for column in entry.row)
    rows = [Row(line, [entry.row.get(column, "") for column in header]) for line, entry in enumerate(entries, start=2)]
    try:
        return (parse_roster(str(file), [Row(1, header), *rows]).entries if header else []) or entries
    except ArgumentError:  # A roster that would now be rejected still says what the points were reported under.
        return entries


def _index_as_format_1(entries: Sequence[Entry], students: Iterable[Student]) -> dict[str, Student]:
    """Map each label to the student whom format 1 gave its points to: any text that only one roster row has."""
    holders: defaultdict[str, set[Student]] = defaultdict(set)
    for entry, student in zip(entries, students):
        last, comma, first = entry.name.partition(",")
        if not comma:
            first, _, last = entry.name.rpartition(" ")
        in_canvas = re.sub(r"\W", "", last + first)
        for text in (entry.name, entry.number, f"{entry.name} {entry.number}", in_canvas, *entry.row.values()):
            holders[_sort_words(text)].add(student)
    return {label: group.pop() for label, group in holders.items() if label and len(group) == 1}


def _sort_words(text: str) -> str:
    return " ".join(sorted(re.findall(r"\w+", unicodedata.normalize("NFKC", text).casefold())))


def _add_assignments(records: Sequence[StudentRecord]) -> list[StudentRecord]:
    """Derive each record's assignment from its lessons. Moodle users were told to keep one grade book for each."""
    moodle = [record for record in records if record.platform == MOODLE and not record.assignment]
    assignments = {join_assignment(record.best) for record in moodle if record.best}
    has_several = len({record.name for record in moodle}) < len(moodle) and len(assignments) > 1
    default = max(assignments) if has_several else join_assignment(lesson for r in moodle for lesson in r.best)

    def find_assignment(record: StudentRecord) -> str:
        is_default = record.platform == MOODLE and not (has_several and record.best)
        return record.assignment or (default if is_default else join_assignment(record.best))

    return [replace(record, assignment=find_assignment(record)) for record in records]


def _adopt(
    folder: Path,
    enrollment: Enrollment,
    records: Sequence[StudentRecord],
    worksheet: Mapping[str, str],
    owners: Mapping[str, Student],
) -> list[StudentRecord]:
    """Match stored results to students. None stays unmatched, because its points have already been reported."""
    matches = Matcher(Resolutions(folder, enrollment), [], worksheet).match(records)
    taken = {(match.student, match.record.platform) for match in matches if match.record.platform}
    by_number = {student.number: student for student in enrollment.students.values() if student.number}

    adopted = []
    for match in matches:
        record = match.record
        owner = owners.get(_sort_words(record.name))
        # A platform's points were imported under its ID, which the matcher follows.
        student = match.student if record.platform else owner or match.student
        if student is None:
            student = by_number.get(record.number or record.name) or owner  # As format 1 did.
            if student is None or (student, record.platform) in taken:
                student = enrollment.add(record.name, record.number)
            if record.platform:
                enrollment.accounts.setdefault(record.system, {})[record.number] = student.id
        adopted.append(replace(record, identity=student.id))
    return adopted


def iter_legacy_digests(submission: Submission, seeds: Iterable[str], settings: Settings) -> Iterator[str]:
    """Yield the digests that format 1 may have stored for a submission whose author has one of these seeds."""
    files = [
        (str(file.relative_to(path.parent)), file)
        for path in submission.paths
        for file in (sorted(path.rglob("*")) if path.is_dir() else [path])
        if file.is_file()
    ]
    suffix = repr(list(settings.lessons)) if settings.lessons else ""
    if not settings.parameter_option:
        yield hash_files(suffix, files)
        return
    for seed, lessons in product(seeds, (EARLIER_LESSONS, LESSONS)):
        yield hash_files(repr({lesson: settings.find_parameters(seed, lesson) for lesson in lessons}) + suffix, files)
