"""The `minilayup course` commands. Their imports are lazy, so that the other commands do not load the course."""

import json
import os
import signal
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Annotated

import typer

from ..errors import ArgumentError, choose
from .common import output_folder, plain_errors
lazy from ..course.grading import handout
lazy from ..course.grading.confirmation import close_surpassed, confirm_grades
lazy from ..course.grading.download import match_download
lazy from ..course.grading.gradebook import Gradebook, check_is_gradebook, lock_folder
lazy from ..course.grading.handout import write_new_files
lazy from ..course.grading.migration import open_enrollment
lazy from ..course.grading.otter import write_tests
lazy from ..course.grading.parameters import find_parameterized_exercises, get_default_parameters, read_parameters
lazy from ..course.grading.project import PROJECT
lazy from ..course.grading.records import GRADABLE, StudentRecord, describe_lessons, find_lesson, list_lessons
lazy from ..course.grading.report import write_results, write_tables
lazy from ..course.grading.resolutions import Resolutions
lazy from ..course.grading.results import ClassResults, finalize_results
lazy from ..course.grading.roster import load_roster
lazy from ..course.grading.runner import grade_download
lazy from ..course.grading.settings import Settings
lazy from ..course.grading.summary import (
    describe_grade,
    describe_matches,
    describe_open_items,
    describe_overrides,
    describe_weekly_files,
    describe_wrong_maximum,
)
lazy from ..course.grading.text import to_printable
lazy from ..course.grading.workspace import Limits
lazy from ..course.origin import URL_PLACEHOLDER, Origin
lazy from ..course.site import build

Home = Annotated[str, typer.Option(help="URL of the Git repository that students install from and links point to.")]
Ref = Annotated[str, typer.Option(help="Branch, tag or commit of --home. Default: its default branch.")]
Wheel = Annotated[str, typer.Option(help="Wheel (file or URL) that students install instead of the repository.")]


def export(
    folder: Annotated[Path, typer.Argument(help="Output folder. Existing files are never overwritten.")],
    lessons: Annotated[
        list[str] | None,
        typer.Argument(help="Lesson numbers, such as 04, project or quick_gpu_experiment. Default: all lessons."),
    ] = None,
    home: Home = "",
    start: Annotated[
        Path | None, typer.Option(help="Student instructions to use instead of the default START.md.")
    ] = None,
    numbers: Annotated[
        Path | None, typer.Option(help="JSON file with exercise parameters. See 'minilayup course numbers'.")
    ] = None,
    roster: Annotated[
        Path | None, typer.Option(help="Class roster (CSV). Each student gets a handout with individual parameters.")
    ] = None,
    key: Annotated[
        str,
        typer.Option(
            help="Secret that seeds the exercise parameters of --roster. Default: the variable MINILAYUP_KEY."
        ),
    ] = "",
    otter: Annotated[
        bool, typer.Option("--otter", help="Also write tests for Otter-Grader and Gradescope to FOLDER-otter.")
    ] = False,
    ref: Ref = "",
    wheel: Wheel = "",
) -> None:
    """Create a student handout: instructions and notebooks without solutions."""
    lessons = lessons or []
    with plain_errors():
        origin = Origin(home, ref=ref, wheel=wheel)
        if otter and origin.needs_upload:
            raise ArgumentError("--otter installs minilayup on another machine. Pass --wheel a URL instead of a file.")
        if key and roster is None:
            raise ArgumentError("--key needs a roster to derive per-student parameters. Pass --roster FILE.")
        if roster and (numbers or otter):
            raise ArgumentError(
                "--roster gives each student different parameters, but --numbers and --otter need the same for all. "
                "Remove either --roster or the other options."
            )

        # The Otter tests go next to the handout, because students receive everything inside it.
        otter_folder = folder.resolve().with_name(f"{folder.resolve().name}-otter")
        if otter and otter_folder.exists():
            raise ArgumentError(f"{otter_folder} already exists. Choose another output folder.")

        parameters = read_parameters(numbers) if numbers else {}
        if roster:
            key = key or os.environ.get("MINILAYUP_KEY", "")
            class_list = load_roster(roster)
            _echo_lines(class_list.summary)
            paths = handout.export_each(folder, class_list.entries, key=key, lessons=lessons, home=origin, start=start)
        else:
            paths = handout.export(folder, lessons, numbers=parameters, home=origin, start=start)
        typer.echo("\n".join(map(str, paths)))
        if not roster and os.environ.get("MINILAYUP_KEY"):
            typer.echo("\nThe whole class gets the same handout, because MINILAYUP_KEY applies only with --roster.")

        if (otter or numbers or roster) and lessons and not any(map(str.isdigit, lessons)):
            typer.echo("\nWarning: --otter, --numbers and --roster affect only lessons, and you exported none.")
        elif otter:
            paths = write_tests(otter_folder, lessons, numbers=parameters, home=origin)
            typer.echo("\nOtter tests (not for students). Run 'otter generate' in each folder to build autograder.zip:")
            typer.echo("\n".join(map(str, paths)))

    if not origin.location and (otter or start is None):
        files = "START.md and requirements.txt" if otter else "START.md"
        typer.echo(
            f"\nStudents need the repository URL to install minilayup. Replace {URL_PLACEHOLDER} in {files} "
            "(for GitHub, with https://github.com/YOU/minilayup/archive/HEAD.zip), or export again with --home."
        )


def numbers(
    write: Annotated[
        Path | None,
        typer.Option(help="Write the default exercise parameters to this JSON file, for 'course export --numbers'."),
    ] = None,
) -> None:
    """List the exercise parameters that an instructor can change."""
    with plain_errors():
        rows = [["exercise", "parameter", "default", "alternatives with --key", "notebook text"]]
        for id, exercise in find_parameterized_exercises().items():
            for name, parameter in exercise.asked.items():
                alternatives = ", ".join(f"{value:g}" for value in parameter.others)
                rows.append([id, name, f"{parameter.own:g}", alternatives, parameter.told.format(parameter.own)])

        widths = [max(map(len, column)) for column in zip(*rows)]
        for row in rows:
            typer.echo("  ".join(map(str.ljust, row, widths)).rstrip())
        typer.echo(
            "\nTo change parameters, save them with --write FILE, edit the file and run: "
            "minilayup course export FOLDER --numbers FILE"
        )

        if write:
            text = json.dumps(get_default_parameters(), indent=2) + "\n"
            write_new_files(write.parent, {write.name: text.encode()})
            typer.echo(f"Wrote {write}")


def site(
    folder: Annotated[
        Path,
        typer.Argument(
            help="Output folder: new, empty apart from hidden files, or a previous site, which is replaced."
        ),
    ],
    notebooks: Annotated[
        Path | None, typer.Option(help="Folder of notebooks to publish. Default: the course notebooks.")
    ] = None,
    home: Home = "",
    run: Annotated[
        bool, typer.Option("--run", help="Run the notebooks in full and include their output. Takes several minutes.")
    ] = False,
    ref: Ref = "",
    wheel: Wheel = "",
) -> None:
    """Build the lessons as an interactive static website that needs only a browser."""

    def on_run(file: Path) -> None:
        typer.echo(f"Running {file.name}")

    with plain_errors():
        origin = Origin(home, ref=ref, wheel=wheel)
        pages = build(folder, notebooks, home=origin, begins=on_run if run else None)
    typer.echo(f"Wrote {len(pages)} pages. Open {pages[0]} in a browser.")
    if not origin.website:
        typer.echo("Links to the manual and the source became file paths. To keep them, pass --home.")
    if not origin.location:
        typer.echo("To offer the notebooks for download, pass --home or --wheel, from which they install minilayup.")


def grade(
    folder: Annotated[
        Path, typer.Argument(help="Folder with one subfolder or notebook per student, or a Canvas or Moodle zip file.")
    ],
    out: Annotated[Path, typer.Option(help="Output folder. Earlier grades in it are kept.")] = Path("grades"),
    roster: Annotated[
        Path | None, typer.Option(help="Class roster (CSV), such as a Canvas or Moodle export. Saved for later runs.")
    ] = None,
    lesson: Annotated[
        list[str] | None,
        typer.Option(help="Lesson to grade, such as 04, or project. Lessons can be repeated. Default: all lessons."),
    ] = None,
    seconds: Annotated[
        float,
        typer.Option(help="Time limit in seconds for each cell that a student wrote, or each part of the project."),
    ] = 120.0,
    memory: Annotated[float, typer.Option(help="Memory limit in gigabytes for each submission.")] = 4.0,
    jobs: Annotated[
        int | None, typer.Option(help="Number of students to grade in parallel. Default: as cores and memory allow.")
    ] = None,
    again: Annotated[
        bool, typer.Option("--again", help="Regrade all submissions and replace their points, even with fewer.")
    ] = False,
    numbers: Annotated[
        Path | None, typer.Option(help="JSON file of exercise parameters that the handout was exported with.")
    ] = None,
    key: Annotated[
        str | None, typer.Option(envvar="MINILAYUP_KEY", help="Secret that was passed to 'course export --key'.")
    ] = None,
    confirm: Annotated[
        list[str] | None,
        typer.Option(help="Student whose open grades become final as they stand, or 'all'. Can be repeated."),
    ] = None,
    unconfined: Annotated[
        bool, typer.Option("--unconfined", help="Grade without bubblewrap. Student code can then use your files.")
    ] = False,
) -> None:
    """Match submissions to students, then check each notebook's answers or run the project's tests, confined.

    The exit code is 1 if a submission has no final grade: its author is in doubt, its grade is open or grading failed.
    """

    def on_graded(record: StudentRecord, remaining: int) -> None:
        points = ", ".join(f"{describe_lessons([number])}: {best.points} pt" for number, best in record.best.items())
        outcome = "open" if record.open_lessons else "not graded" if record.is_pending else points or "nothing to grade"
        name = f"{record.name or record.student} {record.number}".strip()  # Two students can have the same name.
        _echo_lines([f"{name}: {outcome} ({remaining} remaining)", *(f"  {remark}" for remark in record.remarks)])

    with plain_errors(), _interrupt_on_termination(), ExitStack() as stack:
        lessons = [choose("lesson", number, GRADABLE) for number in lesson or []]
        if PROJECT in lessons and (set(lessons) != {PROJECT} or numbers):
            raise ArgumentError(
                "The project is an assignment of its own, without exercise parameters. "
                "Pass --lesson project without other lessons and without --numbers."
            )
        if confirm and again:
            raise ArgumentError("--again would reopen the grades that --confirm accepts. Pass one after the other.")
        shared = read_parameters(numbers) if numbers else None
        if numbers and key:
            typer.echo("Warning: the key has no effect, because --numbers applies to all students.", err=True)
            key = None
        settings = Settings(Limits(seconds, memory, not unconfined), jobs, again, shared, lessons, key or "")
        class_list = load_roster(roster) if roster else None

        out = output_folder(out)
        stack.enter_context(lock_folder(out))
        book = Gradebook(out)
        excluded = [file for file in (roster, numbers) if file is not None]
        download = stack.enter_context(match_download(folder, book, settings, class_list, excluded))
        _echo_lines(describe_matches(download, book, class_list))
        for number in download.changed_lessons:
            typer.echo(
                f"Warning: this run changes the exercise parameters of lesson {number}. "
                "Grade each of its downloads with --again, or points from the earlier parameters remain."
            )
        _echo_lines(confirm_grades(book, download.resolutions, confirm or [], lessons or GRADABLE))

        duration = "1 to 3 minutes per project" if PROJECT in lessons else "10 to 30 seconds per notebook"
        typer.echo(f"\nGrading takes {duration}. Press Ctrl-C to stop; rerun the command to resume.")
        try:
            records = grade_download(download, book, settings, on_graded)
        except KeyboardInterrupt:
            write_tables(out, ClassResults(book, download.enrollment))
            typer.echo(f"\nInterrupted. Completed grades are saved in {out}. Rerun the command to resume.")
            raise

        _echo_lines(close_surpassed(book, download.resolutions))
        regraded = {number for record in records for number in record.best} if again else set()
        results = finalize_results(book, download.enrollment, regraded)
        files = write_results(out, results)

        if sum(record.has_parameter_mismatch() for record in records) > len(records) / 2:
            typer.echo(
                "\nMost notebooks do not use the expected exercise parameters. "
                "Check that --numbers or --key (MINILAYUP_KEY) and --roster match the export."
            )
        num_graded = len({record.identity for record in records if not record.is_pending})
        num_authors = len({record.identity for record in results.submissions if record.identity})
        typer.echo(f"\nStudents: {num_graded} graded, {num_authors} in all. Wrote {', '.join(map(str, files))}")
        submitted = list_lessons(match.record for match in download.matches if match.student is not None)
        _echo_lines(describe_weekly_files(out, submitted))
        _echo_lines(describe_overrides(results, download.lessons))
        _echo_lines(describe_open_items(download, book, results))
        _echo_lines(describe_wrong_maximum(download, results, class_list, lessons))
        pending = {record.key for record in results.submissions if record.is_pending}
        if any(match.reason or match.record.key in pending for match in download.matches):
            raise typer.Exit(1)


def override(
    student: Annotated[str, typer.Argument(help="Name or ID of the student.")],
    exercise: Annotated[
        str,
        typer.Argument(
            help="Exercise such as 04.2, a part of the project such as 'project 4', or its test 'project 4.3'."
        ),
    ],
    points: Annotated[float | None, typer.Option(help="Points for the exercise, in steps of 0.5.")] = None,
    reason: Annotated[str, typer.Option(help="Reason for the student's feedback. Required with --points.")] = "",
    withdraw: Annotated[bool, typer.Option("--withdraw", help="Return to the grader's result instead.")] = False,
    out: Annotated[Path, typer.Option(help="Output folder of 'course grade'.")] = Path("grades"),
) -> None:
    """Set a student's points for an exercise, and rewrite the feedback and the import files.

    The points apply to all of the student's submissions, and remain after a regrade.
    """
    with plain_errors(), _interrupt_on_termination(), ExitStack() as stack:
        if (points is None, not reason.strip()) != (withdraw, withdraw):
            raise ArgumentError("Pass either --points and a --reason for the student, or only --withdraw.")
        check_is_gradebook(out.expanduser())
        out = output_folder(out)
        stack.enter_context(lock_folder(out))
        book = Gradebook(out)
        enrollment, adopted = open_enrollment(book)
        book.records |= {record.key: record for record in adopted}  # They are stored once the arguments are accepted.

        students = Resolutions(out, enrollment).find_students(student, book)
        if len(students) != 1:
            found = " / ".join(sorted(map(str, students))) or "no student"
            raise ArgumentError(to_printable(f"{student!r} matches {found}. Pass one student's full name or ID."))
        chosen = students.pop()
        results = ClassResults(book, enrollment)
        lesson = find_lesson(exercise)
        if lesson not in results.by_lesson:
            graded = ", ".join(results.by_lesson) or "none"
            raise ArgumentError(
                f"{exercise!r} belongs to no lesson in this grade book, which has {graded}. "
                "Pass an ID such as 04.2 or 'project 4', after grading a download with its --lesson."
            )
        entry = results.overrides.make(chosen, exercise, points, reason, results.get_edition(lesson))

        try:
            enrollment.save(out)
            book.write(adopted)
            book.add_override(entry)
            results = finalize_results(book, enrollment, regraded=[])
            write_results(out, results)
        except KeyboardInterrupt:
            raise KeyboardInterrupt("The reports may be out of date. Rerun the command.") from None
        _echo_lines([f"{exercise} has the grader's result again." if withdraw else str(entry)])
        _echo_lines(describe_grade(results, chosen, lesson))
        _echo_lines([f"Rewrote the reports in {out}.", *describe_weekly_files(out, [lesson])])


@contextmanager
def _interrupt_on_termination() -> Iterator[None]:
    """Treat a closed terminal and `kill` as Ctrl-C, so that no student's files or processes are left behind."""
    # nohup ignores SIGHUP, and Windows has none.
    numbers = [number for number in signal.Signals if number.name in ("SIGHUP", "SIGTERM")]
    handled = [number for number in numbers if signal.getsignal(number) == signal.SIG_DFL]
    received = []

    def on_signal(received_number: int, frame: object) -> None:
        received.append(received_number)
        for number in handled:  # The terminal and the shell each send one, and the second must not stop the cleanup.
            signal.signal(number, signal.SIG_IGN)
        raise KeyboardInterrupt

    for number in handled:
        signal.signal(number, on_signal)
    try:
        yield
    except KeyboardInterrupt:
        if received:
            raise typer.Exit(128 + received[0]) from None
        raise
    finally:
        for number in handled:
            signal.signal(number, signal.SIG_DFL)


def _echo_lines(lines: Iterable[str]) -> None:
    """Print lines that contain students' text, which must not control the terminal."""
    for line in lines:
        typer.echo(to_printable(line))
