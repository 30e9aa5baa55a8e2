"""Who has handed in what: a folder as one keeps it oneself, or as Canvas and Moodle pack it."""

from __future__ import annotations

import re
import tempfile
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from ...errors import ArgumentError
from ..lesson import LESSONS
from .notebook import LARGEST, Notebook, Unreadable, read

CANVAS = re.compile(r"(?P<name>[^_]+)_(?:LATE_)?(?P<id>\d+)_\d+_.+")
MOODLE = re.compile(r"(?P<name>.+?)_(?P<id>\d+)_assignsubmission_[a-z]+_?.*")
LESSON = re.compile("|".join(rf"{number}_{name}" for number, name in LESSONS.items()), re.IGNORECASE)
UNPACKED = 5 * 10**9  # bytes
DEEPEST = 2  # archives in each other; one may hold itself
LITTER = ("__MACOSX", ".DS_Store", "Thumbs.db", "desktop.ini")


@dataclass
class Student:
    """One student's work.

    Attributes:
        student: as the folder or the file names them; two of one name differ in their numbers.
        name, number: what the learning platform tells; the name is `student` and the number "" if there is none.
        platform: "canvas", "moodle" or "".
        paths: files and folders.
    """

    student: str
    name: str
    number: str = ""
    platform: str = ""
    paths: list[Path] = field(default_factory=list)


def students(folder: Path) -> list[Student]:
    """Everybody who has something in a folder, be it an empty folder.

    A folder that holds a lesson's notebook by its own name is one student's.
    """
    found: dict[tuple[str, str], Student] = {}
    for path in sorted(folder.iterdir()):
        if path.name.startswith(".") or path.name in LITTER:
            continue
        its_own = path.is_file() and LESSON.match(path.name)
        one = _who(folder.resolve() if its_own else path)
        found.setdefault((one.name, one.number), one).paths.append(path)
    if not found:
        raise ArgumentError(f"there is nothing in {str(folder)!r}: it needs a folder, or a notebook, for each student")
    return list(found.values())


def _who(path: Path) -> Student:
    """Whom a folder or a file names."""
    if said := MOODLE.fullmatch(path.name):
        folder = path.name if path.is_dir() else f"{said['name']}_{said['id']}_assignsubmission_file_"
        return Student(folder, said["name"], said["id"], "moodle")
    if not path.is_dir() and (said := CANVAS.fullmatch(path.name)):
        return Student(f"{said['name']}_{said['id']}", said["name"], said["id"], "canvas")
    name = path.name if path.is_dir() else path.name.split(".")[0]
    return Student(name, name)


@contextmanager
def opened(student: Student) -> Iterator[tuple[list[Notebook], list[str]]]:
    """A student's notebooks, and notes on what else was there.  Archives are unpacked beside, not where they lie."""
    with tempfile.TemporaryDirectory(prefix="received-") as scratch:
        notes: list[str] = []
        found = [file for path in student.paths for file in _files(path, Path(scratch), notes)]
        kept = [file for file in found if ".ipynb_checkpoints" not in file.parts] or found
        notebooks = []
        for file in filter(_may_be_notebook, kept):
            try:
                notebooks.append(read(file))
            except Unreadable as error:
                notes.append(f"{file.name} cannot be graded: {error}")
        if not found and not notes:
            notes.append("nothing was handed in")
        elif not notebooks and not notes:
            names = ", ".join(file.name for file in kept[:5])
            notes.append(f"{names}: this is no notebook. Hand in the file that ends in .ipynb")
        yield notebooks, notes


def _may_be_notebook(file: Path) -> bool:
    """By its name, or because it begins as a notebook does: some programs add .txt, or name it .json."""
    if ".ipynb" in file.name.lower():
        return True
    with open(file, "rb") as opened:
        begins = opened.read(1000).lstrip(b"\xef\xbb\xbf \r\n").startswith(b"{")
    return begins and file.stat().st_size <= LARGEST and b'"cells"' in file.read_bytes()


def _files(path: Path, scratch: Path, notes: list[str], deep: int = 0) -> list[Path]:
    """All files in a folder, or in an archive, but what systems leave behind."""
    if path.is_symlink() or path.name in LITTER or path.name.startswith("._"):
        return []
    if path.is_dir():
        return [file for inside in sorted(path.iterdir()) for file in _files(inside, scratch, notes, deep)]
    if path.suffix.lower() != ".zip":
        return [path]
    try:
        if deep == DEEPEST:
            raise Unreadable("it is an archive in an archive in an archive")
        return _files(unpack(path, scratch), scratch, notes, deep + 1)
    except Unreadable as error:
        notes.append(f"{path.name} cannot be unpacked: {error}")
        return []


def unpack(archive: Path, scratch: Path) -> Path:
    """Unpack a zip archive into a folder of its own in ``scratch``.

    Raises: `Unreadable` if it is damaged, locked by a password, or larger than a class's notebooks can be.
    """
    where = Path(tempfile.mkdtemp(dir=scratch))
    try:
        with zipfile.ZipFile(archive) as opened:
            if sum(one.file_size for one in opened.infolist()) > UNPACKED:
                raise Unreadable(f"it holds more than {UNPACKED // 10**9} GB")
            opened.extractall(where)  # never outside of that folder, whatever the names in it
    except (zipfile.BadZipFile, RuntimeError, NotImplementedError, OSError, EOFError) as error:
        raise Unreadable(str(error)) from None
    return where
