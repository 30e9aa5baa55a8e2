"""The step before grading: find the submissions of a download, match them to students and save the outcome."""

import os
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from ...errors import ArgumentError
from .class_parameters import MIN_AUTHORS, Work, is_keyed, settle_parameters
from .contents import open_submission
from .enrollment import Enrollment
from .files import MAX_FILES, check_size, hash_files
from .gradebook import Gradebook
from .labels import CANVAS, MOODLE
from .matching import Match, Matcher
from .migration import open_enrollment
from .notebook import Notebook, Unreadable
from .parameters import derive_parameters
from .project import PROJECT
from .records import StudentRecord, find_main_assignment, join_assignment, list_lessons
from .resolutions import Resolutions, list_keys, normalize_key
from .roster import Roster
from .roster_update import RosterUpdate, update_roster
from .settings import Settings
from .submissions import Submission, open_download
from .text import to_printable


@dataclass
class Download:
    """The submissions of a download, matched to students.

    Attributes:
        submissions: The submissions.
        matches: The match for each of them.
        enrollment: The class.
        resolutions: The instructor's decisions.
        update: The changes that the roster made, if one was passed.
        is_worksheet_used: Whether the roster's participant numbers belong to this download.
        is_other_lesson: Whether hardly any submission belongs to the selected lessons.
        withdrawn: The records that were waiting to be graded, but whose files have been renamed or removed.
        changed_lessons: The lessons that earlier runs have graded with other exercise parameters.
    """

    submissions: list[Submission]
    matches: list[Match]
    enrollment: Enrollment
    resolutions: Resolutions
    update: RosterUpdate
    is_worksheet_used: bool
    is_other_lesson: bool
    withdrawn: list[StudentRecord]
    changed_lessons: list[str]

    @property
    def lessons(self) -> set[str]:
        """The lessons of the submissions' assignments."""
        return list_lessons(match.record for match in self.matches)


@contextmanager
def match_download(
    path: Path, book: Gradebook, settings: Settings, roster: Roster | None = None, excluded: Collection[Path] = ()
) -> Iterator[Download]:
    """Match the submissions at ``path`` to students, and keep their files available inside the block.

    The enrollment, the unmatched submissions and the questions for the instructor are saved before the block starts.

    Args:
        path: A folder or zip archive.
        book: The grade book.
        settings: The options of the run.
        roster: A new roster. None keeps the stored one.
        excluded: Files in the folder that are not submissions.

    Raises:
        ArgumentError: If there are no submissions, a file of the grade book cannot be read, or the key, the
            parameters or the lessons are needed but missing or wrong. No result or student has changed then.
    """
    lessons = settings.lessons
    is_project = PROJECT in lessons
    enrollment, adopted = open_enrollment(book)
    listed = Enrollment(roster.entries if roster else ())

    def is_known(name: str) -> bool:
        return bool(enrollment.find_by_label(name) or listed.find_by_label(name))

    with open_download(path, is_known, [*excluded, book.folder], is_project) as submissions:
        if not lessons and any(submission.platform == MOODLE for submission in submissions):
            raise ArgumentError(
                "Nothing was graded, because a Moodle download does not say which assignment it belongs to. "
                "Pass --lesson once for each lesson of this assignment."
            )
        source = to_printable(os.path.relpath(path.resolve(), book.folder.resolve()))
        found = [_preview(submission) for submission in submissions]
        selected = [[notebook for notebook in own.notebooks if settings.is_selected(notebook.lesson)] for own in found]
        own_lessons = [
            {PROJECT} if is_project and own.has_package else {notebook.lesson for notebook in notebooks}
            for own, notebooks in zip(found, selected)
        ]
        # After a mistaken --lesson, Moodle's numbers for another assignment must not be stored for these lessons.
        is_other_lesson = 4 * sum(map(bool, own_lessons)) < sum(bool(own.notebooks) or own.has_package for own in found)
        assignments = [""] * len(found) if is_other_lesson else _detect_assignments(submissions, own_lessons, lessons)
        records = _describe_all(submissions, assignments, source)
        assignment = find_main_assignment(assignments, default=join_assignment(lessons))

        update = update_roster(enrollment, roster.entries, assignment) if roster else RosterUpdate()
        resolutions = Resolutions(book.folder, enrollment)
        earlier = book.records | {record.key: record for record in adopted}
        matcher = Matcher(resolutions, earlier.values(), update.worksheet, may_shrink=settings.again and bool(lessons))
        matches = matcher.match(records)
        works = [_list_works(match, own, settings.key, resolutions) for match, own in zip(matches, selected)]
        read_graded = partial(_preview_graded, book, is_known, excluded)
        changed = settle_parameters([work for own in works for work in own], settings, enrollment, read_graded)
        keyed = [[work for work in own if is_keyed(work.notebook.lesson, settings, enrollment)] for own in works]
        _check_handouts(matches, keyed, resolutions)
        for match in matches:
            _question_unlisted(match, resolutions)
            # It has nothing to grade, but gets feedback. Canvas would return that under another week's file name.
            if not match.record.assignment and (match.record.platform == MOODLE or not is_other_lesson):
                match.record = replace(match.record, assignment=assignment)
            if match.reason:  # Explain why an answer had no effect.
                match.reason = resolutions.problems.get(normalize_key(match.key), match.reason)

        enrollment.save(book.folder)
        book.write(adopted)
        withdrawn = _withdraw_replaced(book, [match.record for match in matches])
        _save_unmatched(book, matches, resolutions)
        yield Download(
            submissions=submissions,
            matches=matches,
            enrollment=enrollment,
            resolutions=resolutions,
            update=update,
            is_worksheet_used=matcher.participants.is_worksheet_used,
            is_other_lesson=is_other_lesson,
            withdrawn=withdrawn,
            changed_lessons=changed,
        )


@dataclass(frozen=True)
class _Preview:
    """What a submission has to grade. Its notebooks lack their cells, which would take too much memory for a class."""

    notebooks: Sequence[Notebook] = ()
    has_package: bool = False


def _preview(submission: Submission) -> _Preview:
    # Grading opens the submission again, and then reports the error and schedules a retry.
    with suppress(Exception), open_submission(submission) as contents:
        notebooks = [replace(notebook, code=[], outputs=[]) for notebook in contents.notebooks]
        return _Preview(notebooks, bool(contents.packages))
    return _Preview()


def _preview_graded(
    book: Gradebook, is_known: Callable[[str], bool], excluded: Collection[Path], lesson: str
) -> list[Notebook]:
    """Return the notebooks that earlier runs have graded for a lesson, if their downloads are still in place."""
    graded = {record.key: record.source for record in book if record.source and lesson in record.confirm().best}
    notebooks = []
    for source in dict.fromkeys(graded.values()):
        path = book.folder.resolve() / source
        with suppress(ArgumentError), open_download(path, is_known, [*excluded, book.folder]) as submissions:
            unchanged = [submission for submission in submissions if _describe(submission, "", source).key in graded]
            notebooks += [notebook for submission in unchanged for notebook in _preview(submission).notebooks]
    return [notebook for notebook in notebooks if notebook.lesson == lesson]


def _detect_assignments(
    submissions: Sequence[Submission], found: Sequence[set[str]], lessons: Sequence[str]
) -> list[str]:
    """Return each submission's assignment: its own lessons, or for Moodle those of its folder as a whole."""
    folders: defaultdict[Path, set[str]] = defaultdict(set)
    groups = []
    for submission, own in zip(submissions, found):
        groups.append(folders[submission.paths[0].parent] if submission.platform == MOODLE else set())
        groups[-1].update(own)

    for group in folders.values():
        group.update(() if group else lessons)
    return list(map(join_assignment, groups))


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
        files, skipped = submission.list_files()
        names = [name for name, _ in files] + skipped
        check_size(sum(file.stat().st_size for _, file in files), len(files))
        fingerprint = hash_files("".join(skipped), files)
    except (OSError, Unreadable) as error:  # Grading reports the error.
        kind = type(error).__name__ if isinstance(error, OSError) else "Unreadable"  # Stored keys depend on this text.
        fingerprint = hash_files(repr((names, source, assignment, kind)), [])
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


def _list_works(match: Match, notebooks: Sequence[Notebook], key: str, resolutions: Resolutions) -> list[Work]:
    """Return a submission's notebooks with their author, or none if it has no author."""
    if match.student is None:
        return []
    seeds, legacy_seeds = resolutions.list_seeds(match.student)
    # For an author on no roster, the label is the seed if the handouts came from the platform's roster.
    seeds = seeds + legacy_seeds if seeds else [match.record.number or match.record.name]

    def fits_key(notebook: Notebook) -> bool:
        return bool(key) and any(notebook.parameters == derive_parameters(key, seed, notebook.lesson) for seed in seeds)

    return [Work(notebook, match.student.id, fits_key(notebook)) for notebook in notebooks]


def _check_handouts(matches: Sequence[Match], keyed: Sequence[list[Work]], resolutions: Resolutions) -> None:
    """Reject the matches that have a notebook for which the key's exercise parameters are unknown.

    Raises:
        ArgumentError: If the key and the rosters explain the parameters of less than half of the notebooks.
    """
    is_explained = []
    for match, own in zip(matches, keyed):
        if match.student is None:
            continue
        seeds, _ = resolutions.list_seeds(match.student)
        if seeds:
            is_explained += [work.fits_key for work in own if work.notebook.parameters is not None]
        elif not resolutions.is_confirmed(match.student) and not all(work.fits_key for work in own):
            reason = "the author is on no roster, so the parameters that the key gives the handout are unknown"
            match.reject(reason, is_name_ambiguous=False)

    num_mismatches = is_explained.count(False)
    if num_mismatches >= MIN_AUTHORS and 2 * num_mismatches > len(is_explained):
        raise ArgumentError(
            f"{num_mismatches} of {len(is_explained)} notebooks have other exercise parameters than the key gives "
            "their authors. Pass the --key and, once, the --roster of the export. If the export had no roster, pass "
            "its --numbers, or the defaults from 'minilayup course numbers --write FILE', with --again."
        )


def _question_unlisted(match: Match, resolutions: Resolutions) -> None:
    """Reject a match to a student who was taken from a file name before there was a roster, and is not on it."""
    enrollment = resolutions.enrollment
    student = match.student
    if student is None or student.seeds or not enrollment.enrolled or resolutions.is_confirmed(student):
        return
    if match.record.platform != CANVAS or not enrollment.has_canvas_ids:
        similar = enrollment.names.suggest(match.record.name, excluded=student)
        match.reject("the author is not on the roster", similar, is_name_ambiguous=False)


def _withdraw_replaced(book: Gradebook, records: Sequence[StudentRecord]) -> list[StudentRecord]:
    """Stop waiting for submissions that this download replaces, and return those that it has no files for."""
    keys = {record.key for record in records}
    sources = {record.source for record in records}
    labels = {(record.student, record.assignment) for record in records if record.platform}
    lessons = list_lessons(records)
    files = {(record.student, *record.files) for record in records}

    def is_replaced(record: StudentRecord) -> bool:
        if record.open_lessons:  # It may be worth more than the later submission.
            return False
        if record.status == "failed" and not record.assignment:  # It may be from any week.
            return record.source in sources and (record.student, *record.files) in files
        is_same_source = record.source in sources and record.lessons <= lessons
        return is_same_source or (record.student, record.assignment) in labels

    replaced = [record for record in book if record.is_pending and record.key not in keys and is_replaced(record)]
    book.remove([record for record in replaced if not record.books])
    book.write([replace(record, status="graded", notes=[]) for record in replaced if record.books])
    present = {record.student for record in records}
    return [record for record in replaced if record.student not in present]


def _save_unmatched(book: Gradebook, matches: Sequence[Match], resolutions: Resolutions) -> None:
    """Store the unmatched and the ignored submissions, and ask the instructor about the former."""
    changed = []
    questions = []
    matched = set()
    for match in matches:
        if match.student is not None:
            matched.add(match.record.key)
            continue
        previous = book.records.get(match.record.key)
        if not match.reason:
            record = replace(previous or match.record, status="ignored", candidates=[])
        else:
            questions.append(
                {
                    "submission": match.key,
                    "candidates": " / ".join(map(str, match.candidates)),
                    "reason": match.reason,
                    "file": next(iter(match.record.files), match.record.student),
                }
            )
            author = previous and resolutions.find_author(previous)
            if author and not (author.is_enrolled and resolutions.is_open(match.record)):
                continue  # Only a cleared answer takes a result away from its author.
            candidates = [student.id for student in match.candidates]
            record = replace(match.record, status="unmatched", notes=[match.reason], candidates=candidates)
        if record != previous:
            changed.append(record)
    book.write(changed)

    waiting = [record for record in book if record.status == "unmatched" and record.key not in matched]
    resolutions.save(questions, open_keys=[key for record in waiting for key in list_keys(record)])
