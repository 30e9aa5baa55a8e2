"""Grading a class: each student's notebooks, several at once, into the book of grades."""

from __future__ import annotations

import hashlib
import os
import tempfile
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

from ...errors import ArgumentError, number, positive_int
from ...experiments.parallel import as_they_end, cores
from ..lesson import LESSONS, Numbers
from .gradebook import Gradebook
from .judge import OWN, judge
from .notebook import Unreadable
from .records import Graded, Marks
from .sandbox import end, mine
from .submissions import Student, opened, students, unpack


def grade(
    received: Path,
    book: Gradebook,
    seconds: float = OWN,
    jobs: int | None = None,
    again: bool = False,
    numbers: Callable[[Student, str], Numbers] | None = None,
    lessons: Sequence[str] = (),
    finished: Callable[[Marks, int], None] = lambda marks, left: None,
) -> list[Marks]:
    """Grade everybody who has handed something in, and is not in the book with the very same files.

    Args:
        received: a folder, or the zip that a learning platform makes, with a folder or a notebook for each student.
        seconds: for each cell that a student has written; a cell that takes longer is stopped.
        jobs: students at once; default: as many as there are cores.
        again: grade also what is in the book already.
        numbers: that a student was asked with in a lesson; default those in the notebook's set-up.
        lessons: that count, such as "04"; default all. Other notebooks are left out, with a note.
        finished: called with each student's marks, which are in the book then, and how many students are left.

    Returns what was graded.  Raises: `ArgumentError` if there is nothing to grade, or not on this system, or if
    ``seconds`` or ``jobs`` is not above 0.
    """
    if os.name != "posix":
        raise ArgumentError("grading needs Linux or macOS: elsewhere a notebook that does not end cannot be stopped")
    number("seconds", seconds, low=0, open_low=True)
    workers = positive_int("jobs", len(cores()) if jobs is None else jobs)
    stop = Event()

    def one(student: Student) -> Marks | None:
        asked = {lesson: numbers(student, lesson) for lesson in LESSONS} if numbers else {}
        digest = _digest(student, "".join(repr(told) for told in (asked, list(lessons)) if told))
        before = book.find(student.name, student.number)
        if before is not None and before.knows(digest) and not again:
            return None
        try:
            graded, notes = graded_books(student, digest, asked)
        except Exception as error:  # such as no memory left for a kernel: one student's, and not the class's
            if stop.is_set():
                raise
            digest, graded = "", []  # so that the next call tries again
            notes = [f"grading failed and will be tried again ({type(error).__name__}: {error})"]
        return Marks(student.student, student.name, student.number, student.platform, digest, graded, notes)

    def graded_books(student: Student, digest: str, asked: dict[str, Numbers]) -> tuple[list[Graded], list[str]]:
        graded = []
        with opened(student) as (notebooks, notes):
            for notebook in notebooks:
                if lessons and notebook.lesson not in lessons:
                    notes.append(f"{notebook.file.name} belongs to lesson {notebook.lesson}, which does not count here")
                    continue
                own = asked.get(notebook.lesson)
                said = judge(notebook.lesson, notebook.code, notebook.file.parent, seconds, own, stop)
                notes_on_it = notebook.notes + said.notes
                graded.append(Graded(notebook.lesson, notebook.file.name, said.verdicts, notes_on_it, digest))
        return graded, notes

    with tempfile.TemporaryDirectory(prefix="received-") as scratch:
        everybody = students(_folder(received, Path(scratch)))
        done = []
        with ThreadPoolExecutor(workers) as pool:
            try:
                futures = [pool.submit(one, student) for student in everybody]
                for left, future in zip(reversed(range(len(futures))), as_they_end(futures)):
                    marks = future.result()
                    if marks is not None:
                        book.add(marks)
                        done.append(marks)
                        finished(marks, left)
            except BaseException:  # Ctrl-C, too: what is in the book stays, and the same call goes on from there
                stop.set()
                pool.shutdown(wait=False, cancel_futures=True)
                end(mine())
                raise
    return done


def _folder(received: Path, scratch: Path) -> Path:
    if received.is_dir():
        return received
    if not received.exists():
        raise ArgumentError(f"there is no folder {str(received)!r}")
    try:
        return unpack(received, scratch)
    except Unreadable as error:
        raise ArgumentError(f"{received} is neither a folder nor a zip archive that can be unpacked: {error}") from None


def _digest(student: Student, asked: str) -> str:
    """Of all files' names and contents, and of what else decides about the points."""
    found = hashlib.sha256(asked.encode())
    for path in student.paths:
        for file in sorted(path.rglob("*")) if path.is_dir() else [path]:
            if file.is_file():
                found.update(f"{file.relative_to(path.parent)}\0".encode("utf-8", "surrogateescape"))
                with open(file, "rb") as opened:
                    while part := opened.read(1 << 20):
                        found.update(part)
    return found.hexdigest()
