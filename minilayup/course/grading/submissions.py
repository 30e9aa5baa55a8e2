"""Discovery of student submissions in a plain folder or in a Canvas or Moodle download."""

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
from .notebook import MAX_NOTEBOOK_BYTES, Notebook, Unreadable, read_notebook
from .records import NO_SUBMISSION_NOTE

CANVAS_NAME = re.compile(r"(?P<name>[^_]+)_(?:LATE_)?(?P<id>\d+)_\d+_.+")
MOODLE_NAME = re.compile(r"(?P<name>.+?)_(?P<id>\d+)_assignsubmission_[a-z]+_?.*")
LESSON_NAME = re.compile("|".join(rf"{number}_{name}" for number, name in LESSONS.items()), re.IGNORECASE)
MAX_UNPACKED_BYTES = 5 * 10**9
MAX_ARCHIVE_DEPTH = 2  # A zip archive can contain itself.
SYSTEM_FILES = ("__MACOSX", ".DS_Store", "Thumbs.db", "desktop.ini")


@dataclass
class Submission:
    """The files submitted by one student.

    Attributes:
        student: The identifier taken from the folder or file name. The number in it distinguishes namesakes.
        name: The name according to the learning platform, or ``student`` without a platform.
        number: The learning platform's ID for the student, or "".
        platform: "canvas", "moodle" or "".
        paths: The submitted files and folders.
    """

    student: str
    name: str
    number: str = ""
    platform: str = ""
    paths: list[Path] = field(default_factory=list)


def find_submissions(folder: Path) -> list[Submission]:
    """Group the contents of a folder by student. An empty subfolder also counts as a submission.

    For a file named after a lesson, such as 04_hogwild.ipynb, the name of ``folder`` identifies the student.
    """
    submissions: dict[tuple[str, str], Submission] = {}
    for path in sorted(folder.iterdir()):
        if path.name.startswith(".") or path.name in SYSTEM_FILES:
            continue
        has_lesson_name = path.is_file() and LESSON_NAME.match(path.name)
        submission = _identify_student(folder.resolve() if has_lesson_name else path)
        submissions.setdefault((submission.name, submission.number), submission).paths.append(path)

    if not submissions:
        raise ArgumentError(f"{str(folder)!r} contains no submissions. Add one folder or notebook per student.")
    return list(submissions.values())


def _identify_student(path: Path) -> Submission:
    """Return an empty submission for the student that a file or folder is named after."""
    if match := MOODLE_NAME.fullmatch(path.name):
        folder = path.name if path.is_dir() else f"{match['name']}_{match['id']}_assignsubmission_file_"
        return Submission(folder, name=match["name"], number=match["id"], platform="moodle")
    if not path.is_dir() and (match := CANVAS_NAME.fullmatch(path.name)):
        return Submission(f"{match['name']}_{match['id']}", name=match["name"], number=match["id"], platform="canvas")
    name = path.name if path.is_dir() else path.name.split(".")[0]
    return Submission(name, name=name)


@contextmanager
def open_submission(submission: Submission) -> Iterator[tuple[list[Notebook], list[str]]]:
    """Yield a submission's notebooks and notes on unusable files. Archives are unpacked into a temporary folder."""
    with tempfile.TemporaryDirectory(prefix="received-") as scratch:
        notes: list[str] = []
        files = [file for path in submission.paths for file in _list_files(path, Path(scratch), notes)]
        # Jupyter's backup copies count only if nothing else was submitted.
        files = [file for file in files if ".ipynb_checkpoints" not in file.parts] or files

        notebooks = []
        for file in filter(_is_notebook_like, files):
            try:
                notebooks.append(read_notebook(file))
            except Unreadable as error:
                notes.append(f"{file.name} cannot be graded: {error}")

        if not files and not notes:
            notes.append(NO_SUBMISSION_NOTE)
        elif not notebooks and not notes:
            names = ", ".join(file.name for file in files[:5])
            notes.append(f"the submission ({names}) contains no notebook. Submit the .ipynb file")
        yield notebooks, notes


def _is_notebook_like(file: Path) -> bool:
    """Return whether a file looks like a notebook by name or content. Some programs save them as .txt or .json."""
    if ".ipynb" in file.name.lower():
        return True
    with open(file, "rb") as stream:
        is_json_object = stream.read(1000).lstrip(b"\xef\xbb\xbf \r\n").startswith(b"{")
    return is_json_object and file.stat().st_size <= MAX_NOTEBOOK_BYTES and b'"cells"' in file.read_bytes()


def _list_files(path: Path, scratch: Path, notes: list[str], depth: int = 0) -> list[Path]:
    """List the files in a folder or zip archive recursively, skipping symbolic links and operating system metadata.

    Archives are unpacked into ``scratch``, and failures are appended to ``notes``.
    """
    if path.is_symlink() or path.name in SYSTEM_FILES or path.name.startswith("._"):
        return []
    if path.is_dir():
        return [file for child in sorted(path.iterdir()) for file in _list_files(child, scratch, notes, depth)]
    if path.suffix.lower() != ".zip":
        return [path]

    try:
        if depth == MAX_ARCHIVE_DEPTH:
            raise Unreadable(f"archives are nested more than {MAX_ARCHIVE_DEPTH} levels deep")
        return _list_files(unpack(path, scratch), scratch, notes, depth + 1)
    except Unreadable as error:
        notes.append(f"{path.name} cannot be unpacked: {error}")
        return []


def unpack(archive: Path, scratch: Path) -> Path:
    """Unpack a zip archive into a new subfolder of ``scratch`` and return that subfolder.

    Raises:
        Unreadable: If the archive is corrupt, password-protected or too large.
    """
    destination = Path(tempfile.mkdtemp(dir=scratch))
    try:
        with zipfile.ZipFile(archive) as zip_file:
            if sum(member.file_size for member in zip_file.infolist()) > MAX_UNPACKED_BYTES:
                raise Unreadable(f"the archive expands to more than {MAX_UNPACKED_BYTES // 10**9} GB")
            zip_file.extractall(destination)  # zipfile sanitizes member names, so none escapes the folder.
    except (zipfile.BadZipFile, RuntimeError, NotImplementedError, OSError, EOFError) as error:
        raise Unreadable(str(error)) from None
    return destination
