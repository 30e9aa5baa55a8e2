"""`minilayup lab` and `minilayup course`."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated

import typer

from ..errors import ArgumentError, choose
from .common import output_folder, plain_errors


def lab(
    folder: Annotated[
        Path | None,
        typer.Argument(help="Yours; notebooks that are missing there are copied. Default: the checkout's."),
    ] = None,
    allow_root: Annotated[
        bool, typer.Option("--allow-root", help="Let JupyterLab run as root, as in a container of your own.")
    ] = False,
) -> None:
    """Open JupyterLab on the notebooks."""
    from ..course.bundled import lesson_folder

    with plain_errors():
        if find_spec("jupyterlab") is None:
            raise ArgumentError("JupyterLab is not installed: pip install jupyterlab ipywidgets")
        where = lesson_folder(folder)
    typer.echo(f"The notebooks are in {where}. Ctrl-C ends JupyterLab.")
    command = [sys.executable, "-m", "jupyterlab", f"--notebook-dir={where}"]
    raise typer.Exit(subprocess.call([*command, *["--allow-root"] * allow_root]))


def export(
    folder: Annotated[Path, typer.Argument(help="Where to; nothing there is overwritten.")],
    lessons: Annotated[list[str] | None, typer.Argument(help="Their numbers, such as 04; default all.")] = None,
    home: Annotated[str, typer.Option(help="Web address of the repository, for links and in START.md.")] = "",
    start: Annotated[Path | None, typer.Option(help="Your own START.md, in place of the course's.")] = None,
    numbers: Annotated[
        Path | None, typer.Option(help="JSON file with numbers for the exercises; see: minilayup course numbers")
    ] = None,
    roster: Annotated[
        Path | None, typer.Option(help="List of students (CSV): a folder for each, with numbers of their own.")
    ] = None,
    key: Annotated[
        str, typer.Option(help="Your secret, which draws these numbers. Default: what MINILAYUP_KEY says.")
    ] = "",
    otter: Annotated[
        bool, typer.Option("--otter", help="Also write FOLDER-otter, for you: tests for Otter-Grader and Gradescope.")
    ] = False,
) -> None:
    """Copy notebooks and their pictures, without solutions, and tell students how to begin."""
    from ..course.grading import handout
    from ..course.grading.instructions import MISSING
    from ..course.grading.otter import write_tests
    from ..course.grading.parameters import read
    from ..course.grading.roster import roster as everybody

    with plain_errors():
        if key and roster is None:
            raise ArgumentError("--key gives each student other numbers: name the students with --roster FILE")
        if roster and (numbers or otter):
            raise ArgumentError(
                "--roster gives each student other numbers, --numbers and --otter need the same for all"
            )
        beside = folder.resolve().with_name(f"{folder.resolve().name}-otter")  # not inside: that goes to students
        if otter and beside.exists():
            raise ArgumentError(f"{beside} is already there: choose another folder")
        given = read(numbers) if numbers else {}
        if roster:
            secret = key or os.environ.get("MINILAYUP_KEY", "")
            written = handout.export_each(folder, everybody(roster), secret, lessons or [], home, start)
        else:
            written = handout.export(folder, lessons or [], given, home, start)
        typer.echo("\n".join(map(str, written)))
        if otter:
            tests = write_tests(beside, lessons or [], given, home)
            typer.echo("\nFor you, not for students: in each of these folders, otter generate makes an autograder.zip.")
            typer.echo("\n".join(map(str, tests)))
    if not home and (otter or start is None):
        files = "START.md" + " and requirements.txt" * otter
        typer.echo(
            f"\nStudents cannot install yet: {files} says {MISSING} where the repository belongs. On GitHub that is "
            "https://github.com/YOU/minilayup/archive/HEAD.zip; write it there, or export again with --home."
        )


def numbers(
    write: Annotated[Path | None, typer.Option(help="JSON file to begin from, for course export --numbers.")] = None,
) -> None:
    """The numbers that exercises ask with, and that you may change."""
    from ..course.grading.handout import write as new_files
    from ..course.grading.parameters import as_they_are, asking

    with plain_errors():
        rows = [["exercise", "name", "number", "or, with --key", "in the text"]]
        for id, exercise in asking().items():
            for name, one in exercise.asked.items():
                others = ", ".join(f"{other:g}" for other in one.others)
                rows.append([id, name, f"{one.own:g}", others, one.told.format(one.own)])
        widths = [max(map(len, column)) for column in zip(*rows)]
        for row in rows:
            typer.echo("  ".join(map(str.ljust, row, widths)).rstrip())
        typer.echo(
            "\nTo change them, --write a file, edit it, and hand out with: minilayup course export --numbers FILE"
        )
        if write:
            text = json.dumps(as_they_are(), indent=2) + "\n"
            typer.echo(f"Written: {new_files(write.parent, {write.name: text.encode()})[0]}")


def site(
    folder: Annotated[Path, typer.Argument(help="Where to; an earlier site there is replaced, anything else refused.")],
    notebooks: Annotated[
        Path | None, typer.Option(help="Folder with the notebooks to show. Default: the course's.")
    ] = None,
    home: Annotated[str, typer.Option(help="Web address of the repository, to which the pages then link.")] = "",
    run: Annotated[
        bool,
        typer.Option("--run", help="Run the notebooks first, in full, and show what they print and draw: minutes."),
    ] = False,
) -> None:
    """Write the lessons as web pages, which anybody can read and play with, without installing anything."""
    from ..course.site.builder import build

    with plain_errors():
        pages = build(folder, notebooks, home, (lambda file: typer.echo(f"{file.name} runs")) if run else None)
    typer.echo(f"{len(pages)} pages. Open {pages[0]} in a browser.")


def grade(
    folder: Annotated[
        Path, typer.Argument(help="With a folder, or a notebook, for each student; or the zip from Canvas or Moodle.")
    ],
    out: Annotated[Path, typer.Option(help="Folder for the grades. What is there already stays.")] = Path("grades"),
    roster: Annotated[
        Path | None, typer.Option(help="Who is in the class: a CSV, also Canvas's or Moodle's own. It is remembered.")
    ] = None,
    lesson: Annotated[
        list[str] | None, typer.Option(help="One that counts, such as 04; once for each. Default: all.")
    ] = None,
    seconds: Annotated[float, typer.Option(help="For each cell that a student has written.")] = 120.0,
    jobs: Annotated[int | None, typer.Option(help="Students at once. Default: as many as there are cores.")] = None,
    again: Annotated[bool, typer.Option("--again", help="Grade also what has not changed.")] = False,
    numbers: Annotated[Path | None, typer.Option(help="The file of numbers, if you exported with one.")] = None,
    key: Annotated[
        str | None, typer.Option(envvar="MINILAYUP_KEY", help="The secret, if you exported with one.")
    ] = None,
) -> None:
    """Run what students have handed in, each notebook in a kernel of its own, and check the answers."""
    from ..course.grading.enrollment import asked_with, enrolled_in
    from ..course.grading.grade import grade as run
    from ..course.grading.gradebook import Gradebook
    from ..course.grading.records import OTHER_NUMBERS, Marks
    from ..course.grading.report import write, write_tables
    from ..course.lesson import LESSONS

    def finished(marks: Marks, left: int) -> None:
        points = ", ".join(f"{lesson}: {book.points}" for lesson, book in marks.best.items())
        name = f"{marks.name} {marks.number}".strip()  # two students may have one name
        typer.echo(f"{name}: {points or 'nothing to grade'} ({left} left)")
        typer.echo("".join(f"  {note}\n" for note in marks.remarks), nl=False)
        write_tables(book, enrolled)

    with plain_errors():
        book = Gradebook(output_folder(out))
        enrolled = enrolled_in(out, roster)
        lessons = [choose("lesson", number, LESSONS) for number in lesson or []]
        typer.echo("A notebook takes about ten seconds. Ctrl-C stops; the same command then goes on.")
        try:
            done = run(folder, book, seconds, jobs, again, asked_with(numbers, key, enrolled), lessons, finished)
        except KeyboardInterrupt:
            typer.echo(f"\nWhat was graded is kept in {out}: the same command goes on from here.")
            raise
        files = write(book, enrolled)
        if sum(any(OTHER_NUMBERS in note for note in one.remarks) for one in done) > len(done) / 2:
            typer.echo("\nMost notebooks ask with other numbers than --numbers or --key (MINILAYUP_KEY) says.")
        typer.echo(f"\n{len(done)} graded, {len(list(book))} in all. Written: {', '.join(map(str, files))}")
