"""The messages that tell the instructor how a download was matched and what remains to be done."""

import shlex
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path

from .columns import find_maximum_grade
from .download import Download
from .enrollment import Student
from .gradebook import Gradebook
from .labels import CANVAS
from .records import count_max_points, describe_lessons, split_assignment
from .results import ClassResults
from .roster import Roster

MAX_LISTED = 20  # Names in a line that asks for no action. The tables have all of them.


def describe_matches(download: Download, book: Gradebook, roster: Roster | None) -> Iterator[str]:
    """Yield lines on the roster and on the matched, missing and unmatched submissions."""
    yield from _describe_roster(download, roster)

    enrollment = download.enrollment
    matches = download.matches
    yield f"Matched submissions: {sum(match.student is not None for match in matches)} of {len(matches)}"
    for match in matches:
        if match.student is not None and match.evidence in ("name", "decision"):
            if match.record.name != match.student.name or match.evidence == "decision":
                yield f"  {match.record.student} is {match.student}, by {match.evidence}"
    if download.is_other_lesson:
        yield "Warning: most submissions in this download are for work that --lesson does not select."
    new = [match.record.student for match in matches if match.evidence == "new"]
    if enrollment.enrolled:
        yield from _list("  Not on the roster", new)
    elif len(new) < len(enrollment.students):
        yield from _list("  New students", new)
    yield from _list("Ignored", [match.record.student for match in matches if not (match.student or match.reason)])
    yield from _list("No longer in the download", [record.student for record in download.withdrawn])

    if enrollment.enrolled:
        lessons = download.lessons
        authors = {match.student for match in matches}
        submitted = (record for record in book if lessons.intersection(record.confirm().best))
        authors |= set(map(download.resolutions.find_author, submitted))
        missing = [student for student in enrollment.enrolled if student not in authors]
        yield from _list("Missing", missing) if missing else ["Missing: none"]

    unmatched = [match for match in matches if match.reason]
    yield f"Ambiguous or unknown ({len(unmatched)}):" if unmatched else "Ambiguous or unknown: none"
    for match in unmatched:
        candidates = f". Candidates: {' / '.join(map(str, match.candidates))}" if match.candidates else ""
        yield f"  {match.record.student}: {match.reason}{candidates}"


def _describe_roster(download: Download, roster: Roster | None) -> Iterator[str]:
    if roster is None:
        if enrolled := download.enrollment.enrolled:
            yield f"Roster: {len(enrolled)} students, saved by an earlier run"
        else:
            yield "Roster: none, so the file names define the students. Pass --roster to check them."
        return

    update = download.update
    yield "\n  ".join(roster.summary)
    yield from _list("  Renamed", update.renamed)
    yield from _list("  Added", update.joined)
    yield from _list("  No longer listed", update.left)
    if update.joined and update.left:
        yield (
            f"  If one of them is the same student as before, add a row to {download.resolutions.file} "
            "with the old name under 'submission' and the new one under 'student'."
        )
    if update.worksheet and not download.is_worksheet_used:
        yield "  The participant numbers are not used, because they do not belong to this assignment."


def describe_weekly_files(folder: Path, lessons: Iterable[str]) -> Iterator[str]:
    """Yield lines on the files in a grade book's folder to upload for each lesson."""
    for lesson in sorted(lessons):
        patterns = (f"canvas/{lesson}.*", f"moodle/*{lesson}*.csv", f"feedback-{lesson}")
        if files := [str(file) for pattern in patterns for file in sorted(folder.glob(pattern))]:
            yield f"For {describe_lessons([lesson])} alone: {', '.join(files)}"


def describe_overrides(results: ClassResults, lessons: Collection[str]) -> Iterator[str]:
    """Yield lines on the overrides in some lessons, because a new submission or match may have made one obsolete."""
    overrides = [
        f"{student}, {override.exercise}: {override.points:g} pt"
        for student in results.overrides.by_student
        for lesson in sorted(lessons)
        for override in results.overrides.select(student, lesson, results.editions)
    ]
    fix = "They apply whatever these students submit, until you run 'minilayup course override' with --withdraw."
    yield from _list("Points that you have set", overrides, fix)


def describe_grade(results: ClassResults, student: Student, lesson: str) -> Iterator[str]:
    """Yield lines on a student's grade for a lesson, and on what remains to be done about it."""
    title = f"{student}, {describe_lessons([lesson])}"
    record = next((own for own in results.by_lesson.get(lesson, []) if own.identity == student.id), None)
    if record is None or not (record.best or record.open_lessons):
        yield f"{title}: no grade, so in no import file. If you have imported a grade, clear it on the platform."
    elif record.open_lessons:
        doubts = sorted({id for notebook in record.books if notebook.is_open for id in notebook.undecided})
        yield f"{title}: open, so in no import file. Still in doubt: {', '.join(doubts)}"
        yield from (f"  {remark}" for remark in record.remarks)
        yield "  Set the points of what is in doubt, or settle the grade with 'minilayup course grade'."
        yield "  Until then, a grade that you have imported remains on the platform."
    else:
        yield f"{title}: {record.points([lesson])} of {count_max_points(results.editions, only=lesson)} points"
        if any(results.list_unimported([record])):
            yield "  The platform's ID is unknown, so this grade is in no import file. Enter it by hand."
        if CANVAS in results.imports and not record.files:
            yield "  The feedback is not in the zip, for lack of a suitable file on Canvas. Paste it as a comment."


def describe_open_items(download: Download, book: Gradebook, results: ClassResults) -> Iterator[str]:
    """Yield lines on the submissions that have no grade yet, and on points and feedback that are in no upload."""
    yield from (f"Warning: {warning}." for warning in download.resolutions.list_warnings(book))
    fix = (
        "Pass the Canvas grade book or the assignment's Moodle worksheet as --roster, or return their results by hand."
    )
    unimported = results.list_unimported(results.students)
    yield from _list("In no import file, because the platform's ID is unknown", unimported, fix)

    owned = [record for record in results.submissions if record.identity]
    if CANVAS in results.imports:
        assignments = {match.record.assignment for match in download.matches}
        zipped = {(lesson, own.identity) for lesson, group in results.by_lesson.items() for own in group if own.files}
        omitted = {
            record.student
            for record in owned
            if record.assignment in assignments
            for lesson in record.assignment.split("+")  # A submission for no known lesson is in no zip either.
            if (lesson, record.identity) not in zipped
        }
        fix = "Paste their feedback as a comment."
        yield from _list("Not in the zip, for lack of a suitable file on Canvas", sorted(omitted), fix)

    current = {match.record.key for match in download.matches}
    pending = [record for record in results.submissions if record.is_pending and not record.open_lessons]
    earlier = [f"{record.student} in {record.source}" for record in pending if record.key not in current]
    yield from _list("Still not graded from earlier runs", earlier, "Grade those downloads again.")

    failed = [record.student for record in pending if record.key in current and record.status == "failed"]
    fix = "Fix the cause above and rerun the command."
    yield from _list("Not graded because a file is too large or the grader failed", failed, fix)
    fix = (
        "The remarks above and in grades.xlsx name the causes. Remove them and rerun the command, "
        "accept the points as they stand with --confirm STUDENT or --confirm all, or decide each exercise in doubt:\n"
        f"  minilayup course override STUDENT EXERCISE --points N --reason TEXT --out {shlex.quote(str(book.folder))}"
    )
    open_grades = [f"{own.student} in {describe_lessons([lesson])}" for own in owned for lesson in own.open_lessons]
    yield from _list("Open, because a limit or a failure may have cost a point", sorted(open_grades), fix)
    unmatched = [match.record.student for match in download.matches if match.reason]
    fix = (
        f"In {download.resolutions.file}, fill in the column 'student' with a name or ID, 'new' or 'ignore'. "
        "Then rerun the command."
    )
    yield from _list("Not graded because the author is ambiguous or unknown", unmatched, fix)


def describe_wrong_maximum(
    download: Download, results: ClassResults, roster: Roster | None, selected: Iterable[str]
) -> Iterator[str]:
    """Yield a warning if the maximum grade in Moodle's worksheet differs from the points of the assignment.

    A ``selected`` lesson without any graded notebook counts with the points of its current edition.
    """
    if roster is None or not download.is_worksheet_used:
        return
    ungraded = set(selected) - set(results.editions)
    lessons = sorted(split_assignment(results.enrollment.assignment or "") | ungraded)
    points = count_max_points({lesson: results.get_edition(lesson) for lesson in lessons})
    maximum = find_maximum_grade([entry.row for entry in roster.entries if entry.participant])
    if points and maximum not in (None, points):
        yield (
            f"Warning: the worksheet's maximum grade is {maximum:g}, but {describe_lessons(lessons, 'plus')} is worth "
            f"{points} points. Moodle does not scale uploaded grades, and ignores those above its maximum. "
            f"If the assignment covers exactly this work, set its 'Maximum grade' to {points} before you upload. "
            "If it covers other lessons, rerun the command with --lesson and --again."
        )


def _list(title: str, items: Iterable[object], fix: str = "") -> Iterator[str]:
    """Yield a line that counts and lists the items, and one with the fix, unless there are no items."""
    texts = list(map(str, items))
    if texts:
        is_cut = len(texts) > MAX_LISTED and not fix
        shown = [*texts[:MAX_LISTED], f"and {len(texts) - MAX_LISTED} more"] if is_cut else texts
        yield f"{title} ({len(texts)}): {'; '.join(shown)}"
        if fix:
            yield f"  {fix}"
