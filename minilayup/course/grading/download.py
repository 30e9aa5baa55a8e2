"""The step before grading: find the submissions of a download, match them to students and save the outcome."""

from __future__ import annotations

import os
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from ...errors import ArgumentError
from ..lesson import Numbers
from .contents import open_submission
from .enrollment import Enrollment
from .files import MAX_FILES, check_size, hash_files
from .gradebook import Gradebook
from .labels import CANVAS, MOODLE
from .matching import Match, Matcher
from .migration import open_enrollment
from .notebook import Unreadable
from .parameters import derive_parameters
from .records import StudentRecord, join_assignment, split_assignment
from .resolutions import Question, Resolutions, list_keys, normalize_key
from .roster import Roster
from .roster_update import RosterUpdate, update_roster
from .submissions import Submission, open_download
from .text import to_printable

MIN_MISMATCHES = 3  # Fewer notebooks with unexpected parameters may well be copies.

Stated = dict[str, Numbers | None]  # The exercise parameters that a submission's notebooks state, by lesson.


@dataclass
class Download:
    """The submissions of a download, matched to students.

    Attributes:
        matches: Each submission with its match.
        resolutions: The instructor's decisions, and through them the enrollment.
        update: The changes that the roster made, or None if no roster was passed.
        is_worksheet_used: Whether the roster's participant numbers belong to this download.
        is_other_lesson: Whether hardly any notebook belongs to the selected lessons.
        withdrawn: The records that were waiting to be graded, but whose files have been renamed or removed.
    """

    matches: list[tuple[Submission, Match]]
    resolutions: Resolutions
    update: RosterUpdate | None
    is_worksheet_used: bool
    is_other_lesson: bool
    withdrawn: list[StudentRecord]


@contextmanager
def match_download(
    path: Path,
    book: Gradebook,
    roster: Roster | None = None,
    lessons: Sequence[str] = (),
    key: str = "",
    again: bool = False,
    excluded: Collection[Path] = (),
) -> Iterator[Download]:
    """Match the submissions at ``path`` to students, and keep their files available inside the block.

    The enrollment, the unmatched submissions and the questions for the instructor are saved before the block starts.

    Args:
        path: A folder or zip archive.
        book: The grade book.
        roster: A new roster. None keeps the stored one.
        lessons: The lessons to grade. Defaults to all.
        key: The secret that individual handouts were exported with, or "".
        again: Whether ``lessons`` may replace those that a Moodle assignment had before.
        excluded: Files in the folder that are not submissions.

    Raises:
        ArgumentError: If there are no submissions, a file of the grade book cannot be read, or the key does not fit
            the class's notebooks. No result or student has changed then.
    """
    enrollment, adopted = open_enrollment(book)
    classes = [enrollment, Enrollment(roster.entries if roster else ())]

    def is_known(name: str) -> bool:
        return any(students.find_by_label(name) for students in classes)

    with open_download(path, is_known, [*excluded, book.folder]) as submissions:
        source = to_printable(os.path.relpath(path.resolve(), book.folder.resolve()))
        found = [_preview(submission) for submission in submissions]
        selected = [{lesson: own[lesson] for lesson in own if not lessons or lesson in lessons} for own in found]
        # After a mistaken --lesson, Moodle's numbers for another assignment must not be stored for these lessons.
        is_other_lesson = 4 * sum(map(bool, selected)) < sum(map(bool, found))
        assignments = [""] * len(found) if is_other_lesson else _detect_assignments(submissions, selected, lessons)
        records = _describe_all(submissions, assignments, source)
        main_assignment = Counter(filter(None, assignments)).most_common(1)
        assignment = main_assignment[0][0] if main_assignment else join_assignment(lessons)

        update = None
        if roster is not None:
            update = update_roster(enrollment, roster.entries, participants=enrollment.accounts.get(assignment))
        resolutions = Resolutions(book.folder, enrollment)
        worksheet = update.worksheet if update else {}
        matcher = Matcher(resolutions, book.list_with(adopted), worksheet, may_shrink=again and bool(lessons))
        matches = matcher.match(records)
        if key:
            _check_handouts(matches, selected, key, resolutions)
        for match in matches:
            _question_unlisted(match, resolutions)
            if not match.record.assignment and not is_other_lesson:  # It has no readable notebook.
                match.record = replace(match.record, assignment=assignment)
            if match.reason:  # Explain why an answer had no effect.
                match.reason = resolutions.problems.get(normalize_key(match.key), match.reason)

        enrollment.save(book.folder)
        book.write(adopted)
        withdrawn = _withdraw_replaced(book, [match.record for match in matches])
        _save_unmatched(book, matches, resolutions)
        pairs = list(zip(submissions, matches))
        yield Download(pairs, resolutions, update, matcher.participants.is_worksheet_used, is_other_lesson, withdrawn)


def _preview(submission: Submission) -> Stated:
    """Map each lesson that a submission has a notebook for to the parameters that the notebook states."""
    # Grading opens the submission again, and then reports the error and schedules a retry.
    with suppress(Exception), open_submission(submission) as (notebooks, _):
        return {notebook.lesson: notebook.parameters for notebook in notebooks}
    return {}


def _detect_assignments(
    submissions: Sequence[Submission], found: Sequence[Stated], lessons: Sequence[str]
) -> list[str]:
    """Return each submission's assignment: its own lessons, or for Moodle those of its folder as a whole."""
    folders: defaultdict[Path, list[Stated]] = defaultdict(list)
    for submission, own in zip(submissions, found):
        if submission.platform == MOODLE:
            folders[submission.paths[0].parent].append(own)

    assignments = {}
    for folder, group in folders.items():
        counts = Counter(lesson for own in group for lesson in own)
        # Unless lessons were selected, one that comes without the most common one is taken for a mistaken upload.
        most_common = {lesson for lesson, count in counts.items() if count == max(counts.values())}
        chosen = [lesson for own in group if lessons or not most_common.isdisjoint(own) for lesson in own]
        assignments[folder] = join_assignment(chosen or lessons)

    return [
        assignments[submission.paths[0].parent] if submission.platform == MOODLE else join_assignment(own)
        for submission, own in zip(submissions, found)
    ]


def _describe_all(submissions: Sequence[Submission], assignments: Sequence[str], source: str) -> list[StudentRecord]:
    """Return a record with a distinct key for each submission, even if two subfolders hold the very same files."""
    records: dict[tuple[str, str, str], StudentRecord] = {}
    for submission, assignment in zip(submissions, assignments):
        record = _describe(submission, assignment, source)
        if record.key in records:
            folder = f"{to_printable(submission.paths[0].parent.name)}/"
            record = replace(record, files=[folder + file for file in record.files])
        while record.key in records:
            record = replace(record, fingerprint=hash_files(record.fingerprint, []))
        records[record.key] = record
    return list(records.values())


def _describe(submission: Submission, assignment: str, source: str) -> StudentRecord:
    """Return a submission's record without results."""
    names = [path.name for path in submission.paths]
    try:
        skipped: list[str] = []
        files = submission.list_files(skipped)
        names = [name for name, _ in files] + skipped
        check_size(sum(file.stat().st_size for _, file in files), len(files))
        fingerprint = hash_files("".join(skipped), files)
    except (OSError, Unreadable) as error:  # Grading reports the error.
        fingerprint = hash_files(repr((names, source, assignment, type(error).__name__)), [])
    return StudentRecord(
        submission.student,
        submission.name,
        submission.number,
        submission.platform,
        fingerprint=fingerprint,
        source=source,
        assignment=assignment,
        files=[to_printable(name) for name in names[:MAX_FILES]],
    )


def _check_handouts(matches: Sequence[Match], stated: Sequence[Stated], key: str, resolutions: Resolutions) -> None:
    """Reject the matches for which the exercise parameters of the student's handout are unknown.

    Raises:
        ArgumentError: If the key and the rosters explain the parameters of less than half of the notebooks.
    """
    is_explained = []
    for match, own in zip(matches, stated):
        if match.student is None:
            continue
        seeds, legacy_seeds = resolutions.list_seeds(match.student)
        if seeds:
            is_explained += [
                any(parameters == derive_parameters(key, seed, lesson) for seed in seeds + legacy_seeds)
                for lesson, parameters in own.items()
                if parameters is not None and derive_parameters(key, "", lesson)
            ]
        elif not resolutions.is_confirmed(match.student):
            seed = match.record.number or match.record.name  # Correct if the handouts came from the platform's roster.
            if any((parameters or {}) != derive_parameters(key, seed, lesson) for lesson, parameters in own.items()):
                reason = "the author is on no roster, so the parameters of the handout are unknown"
                match.reject(reason, is_name_ambiguous=False)

    num_mismatches = is_explained.count(False)
    if num_mismatches >= MIN_MISMATCHES and 2 * num_mismatches > len(is_explained):
        raise ArgumentError(
            f"{num_mismatches} of {len(is_explained)} notebooks have other exercise parameters than the key gives "
            "their authors. Pass the --key and, once, the --roster of the export. If the export had no key, omit --key "
            "and unset MINILAYUP_KEY."
        )


def _question_unlisted(match: Match, resolutions: Resolutions) -> None:
    """Reject a match to a student who was taken from a file name before there was a roster, and is not on it."""
    enrollment = resolutions.enrollment
    student = match.student
    if student is None or student.seeds or not enrollment.has_roster or resolutions.is_confirmed(student):
        return
    if match.record.platform != CANVAS or not enrollment.has_canvas_ids:
        similar = [enrollment.students[id] for id in enrollment.names.suggest(match.record.name, excluded=student.id)]
        match.reject("the author is not on the roster", similar, is_name_ambiguous=False)


def _withdraw_replaced(book: Gradebook, records: Sequence[StudentRecord]) -> list[StudentRecord]:
    """Stop waiting for submissions that this download replaces, and return those that it has no files for."""
    keys = {record.key for record in records}
    sources = {record.source for record in records}
    labels = {(record.student, record.assignment) for record in records if record.platform}
    lessons = {lesson for record in records for lesson in split_assignment(record.assignment)}

    files = {(record.student, *record.files) for record in records}

    def is_replaced(record: StudentRecord) -> bool:
        if record.status == "failed" and not record.assignment:  # It may be from any week.
            return record.source in sources and (record.student, *record.files) in files
        is_same_source = record.source in sources and lessons.issuperset(split_assignment(record.assignment))
        return is_same_source or (record.student, record.assignment) in labels

    replaced = [record for record in book if record.is_pending and record.key not in keys and is_replaced(record)]
    book.remove(record for record in replaced if not record.books)
    book.write(replace(record, status="graded", notes=[]) for record in replaced if record.books)
    present = {record.student for record in records}
    return [record for record in replaced if record.student not in present]


def _save_unmatched(book: Gradebook, matches: Sequence[Match], resolutions: Resolutions) -> None:
    """Store the unmatched and the ignored submissions, and ask the instructor about the former."""
    changed = []
    questions = []
    for match in (match for match in matches if match.student is None):
        previous = book.find(*match.record.key)
        if not match.reason:
            record = replace(previous or match.record, status="ignored", candidates=[])
        else:
            file = next(iter(match.record.files), match.record.student)
            questions.append(Question(match.key, match.candidates, match.reason, file))
            author = resolutions.find_author(previous) if previous else None
            if author is not None and not (author.is_enrolled and resolutions.is_open(match.record)):
                continue  # Only a cleared answer takes a result away from its author.
            candidates = [student.id for student in match.candidates]
            record = replace(match.record, status="unmatched", notes=[match.reason], candidates=candidates)
        if record != previous:
            changed.append(record)
    book.write(changed)

    matched = {match.record.key for match in matches if match.student is not None}
    waiting = [record for record in book if record.status == "unmatched" and record.key not in matched]
    resolutions.save(questions, open_keys=[key for record in waiting for key in list_keys(record)])
