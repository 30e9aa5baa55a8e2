"""Discovery of submissions in a plain folder or in a Canvas or Moodle download."""

import mimetypes
import os
import re
import zipfile
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from ...errors import ArgumentError
from ..lesson import LESSONS
from .files import ARCHIVE_ERRORS, is_system_file, list_files, unpack
from .labels import CANVAS, LESSON_NAME, Label, format_label, is_full_name, is_generic, parse_label, parse_plain_label
from .notebook import Unreadable
from .project import PACKAGE, PROJECT, list_modules
from .text import to_printable

MAX_FOLDER_DEPTH = 4  # Of the folders that may enclose the students' submissions.
JUPYTER_COPY = re.compile(r"-Copy\d+\.ipynb$|^Untitled\d*\.ipynb$")
NOTEBOOK_OR_ZIP = re.compile(r"\.(ipynb|zip)\b", re.IGNORECASE)
ARCHIVE_TYPE = re.compile(r"application/.*(zip|tar|rar|compressed)")
FILE_TYPES = mimetypes.MimeTypes()  # Python's own table, which is the same on every machine.


@dataclass
class Submission:
    """The files that one author submitted in one download.

    Attributes:
        student: The label taken from the folder or file name, including the platform's ID.
        name: The author's name as written in the label, or "" if the files name no author.
        number: The learning platform's ID for the author, or "".
        platform: "canvas", "moodle" or "".
        paths: The submitted files and folders, which all have the same parent.
    """

    student: str
    name: str
    number: str
    platform: str
    paths: list[Path]

    def list_files(self) -> tuple[list[tuple[str, Path]], list[str]]:
        """Return each submitted file after its name, and the names of the links and special files that were skipped.

        The names are relative to the folder that contains the submission.
        """
        parent = self.paths[0].parent
        others: list[Path] = []
        files = [(str(file.relative_to(parent)), file) for path in self.paths for file in list_files(path, others)]
        return files, [str(path.relative_to(parent)) for path in others]


@contextmanager
def open_download(
    path: Path, is_known: Callable[[str], bool], excluded: Collection[Path], is_project: bool = False
) -> Iterator[list[Submission]]:
    """Yield the submissions in a folder or zip archive, one per author. An empty subfolder also counts as one.

    A subfolder or archive that holds the work of several students, such as a download that was zipped again, is
    searched too. Files that name no author, such as 04_hogwild.ipynb, belong to the student that their folder is named
    after. Submissions may be at most four folders deep.

    Args:
        path: The folder or zip archive.
        is_known: Returns whether a name belongs to a student of the class.
        excluded: Files and folders that are not submissions, such as the roster.
        is_project: Whether the submissions are for the project.
    """
    fix = "Pass the folder or zip archive that contains the submissions."
    if not path.exists():
        raise ArgumentError(f"{str(path)!r} does not exist. {fix}")

    modules = list_modules() if is_project else ()
    with TemporaryDirectory(prefix="received-") as scratch:
        scanner = _Scanner(is_known, set(map(Path.resolve, excluded)), Path(scratch).resolve(), modules)
        try:
            folder = path if path.is_dir() else unpack(path, scanner.scratch, is_download=True)
            submissions = scanner.scan(folder.resolve(), depth=0)
        except Unreadable as error:
            raise ArgumentError(
                f"{str(path)!r} is not a folder and cannot be unpacked ({error}). "
                "Download it again, or unpack it yourself and pass the folder."
            ) from None
        except PermissionError as error:
            raise ArgumentError(f"{str(path)!r} cannot be read ({error.strerror}). {fix}") from None
        if not submissions:
            raise ArgumentError(f"{str(folder)!r} contains no submissions. Add one folder or notebook per student.")
        yield submissions


@dataclass
class _Scanner:
    """A recursive search for submissions. See `open_download`.

    It unpacks archives into ``scratch``. Files with the names of ``modules`` count as work, as notebooks do.
    """

    is_known: Callable[[str], bool]
    excluded: set[Path]
    scratch: Path
    modules: Collection[str]

    def scan(self, folder: Path, depth: int) -> list[Submission]:
        labels = self._read_labels(folder)
        num_entries = sum(path.is_dir() or bool(NOTEBOOK_OR_ZIP.search(path.name)) for path in labels)

        named: dict[tuple[str, ...], Submission] = {}
        enclosed: list[Submission] = []
        unnamed: list[Path] = []
        for path, label in labels.items():
            is_student = bool(label.platform) or (is_full_name(label.name) and self.is_known(label.name))
            if not is_student and (inner := self._scan_class(path, label, num_entries == 1, depth)):
                enclosed += inner
            elif not label.platform and is_generic(label.name):
                unnamed.append(path)
            else:
                key = (label.platform, label.number, label.name)
                named.setdefault(key, _make_submission(path, label, [])).paths.append(path)
        return self._assign_to_folder(folder, [*named.values(), *enclosed], unnamed, is_top=depth == 0)

    def _read_labels(self, folder: Path) -> dict[Path, Label]:
        """Return the label of each entry of a folder that can be a submission."""
        paths = [path for path in sorted(folder.iterdir()) if path not in self.excluded and not is_system_file(path)]
        is_canvas = any(parse_label(path.name, path.is_dir()).platform == CANVAS for path in paths)
        labels = {path: parse_label(to_printable(path.name), path.is_dir(), is_canvas) for path in paths}

        # A number that follows several names, such as a course number, only looks like a Canvas ID.
        accounts = {(label.number, label.name) for label in labels.values() if label.platform == CANVAS}
        num_names = Counter(number for number, _ in accounts)
        for path, label in labels.items():
            if label.platform == CANVAS and num_names[label.number] > 1:
                labels[path] = parse_plain_label(to_printable(path.name), is_folder=False)
            elif path.name in self.modules:
                labels[path] = Label("")
        return {path: label for path, label in labels.items() if label.platform or not _is_hidden(path)}

    def _may_have_work(self, submission: Submission) -> bool:
        """Return whether a file is named like a notebook, a module or an archive, or whether that is unknown."""
        try:
            names = [file.name for path in submission.paths for file in list_files(path)]
        except OSError:  # Grading reports the error.
            return True
        if submission.platform and self.modules:  # The platform has changed the names.
            return True
        # Beside a notebook, an archive that the grader does not open may be data, unless it has a student's name.
        if (self.modules or self._is_identified(submission)) and any(map(is_archive, names)):
            return True
        return any(NOTEBOOK_OR_ZIP.search(name) or name in self.modules for name in names)

    def _is_package(self, path: Path) -> bool:
        return path.name == PACKAGE and any(os.path.exists(path / name) for name in self.modules)

    def _is_identified(self, author: Submission | Label) -> bool:
        return bool(author.platform) or (self.is_known(author.name) and not is_generic(author.name))

    def _scan_class(self, path: Path, label: Label, is_only_entry: bool, depth: int) -> list[Submission]:
        """Return the submissions in a folder or archive, or an empty list if it is itself one student's work."""
        if depth == MAX_FOLDER_DEPTH or self._is_package(path):
            return []
        is_section = len(label.name) <= 2  # As in "B" or "04".
        is_wrapper = is_generic(label.name) or is_section or (is_only_entry and not self._is_identified(label))
        inner: list[Submission] = []
        # An entry that cannot be searched counts as a submission, whose grading then reports the error.
        with suppress(Unreadable, PermissionError):
            if path.is_dir():
                inner = self.scan(path, depth + 1)
            elif path.suffix.lower() == ".zip" and (is_wrapper or _has_platform_names(path)):
                inner = self.scan(unpack(path, self.scratch, is_download=True), depth + 1)

        others = [submission for submission in inner if submission.name != label.name or not submission.name]
        authors = [submission for submission in others if self._may_have_work(submission)]
        if sum(map(self._is_identified, authors)) >= (1 if is_wrapper else 2):
            return inner
        if is_generic(label.name):
            return inner if len(authors) > 1 or any(author.name for author in authors) else []

        # Nothing is known about the authors, as in the first run without a roster, so their names must tell.
        if is_full_name(label.name) and any(map(self._is_package, [path / PACKAGE, path / PROJECT / PACKAGE])):
            return []
        if len(authors) < 2 or len(others) < len(inner):
            return []
        has_full_names = not is_full_name(label.name) and all(is_full_name(author.name) for author in authors)
        is_unpacked = path.is_relative_to(self.scratch)
        is_zipped_folder = is_only_entry and (is_unpacked or all(map(_is_named_like_a_student, authors)))
        return inner if has_full_names or is_zipped_folder or label.name in LESSONS else []

    def _assign_to_folder(
        self, folder: Path, named: list[Submission], unnamed: list[Path], is_top: bool
    ) -> list[Submission]:
        """Add the files that name no author to a folder's other submissions, under the name of the folder."""
        label = parse_label(to_printable(folder.name), is_folder=True)
        is_student = self._is_identified(label) or self._is_repository(folder, named, unnamed)
        if not unnamed and not is_student:
            return named

        def is_attachment(submission: Submission) -> bool:
            if self._is_identified(submission) or submission.paths[0].parent != folder:
                return False
            return is_student or not self._may_have_work(submission)

        others = [submission for submission in named if not is_attachment(submission)]
        separate = [
            Submission(to_printable(path.name), name="", number="", platform="", paths=[path]) for path in unnamed
        ]
        is_class = bool(others) or is_generic(label.name) or (is_top and not is_full_name(label.name))
        if (is_student and others) or (not is_student and is_class and self._has_repeats(separate)):
            return named + separate

        if others:
            return [*named, _make_submission(folder, label, unnamed)]
        paths = sorted([*unnamed, *(path for attachment in named for path in attachment.paths)])
        return [_make_submission(folder, label, paths)] if paths else []

    def _is_repository(self, folder: Path, named: Sequence[Submission], unnamed: Sequence[Path]) -> bool:
        """Return whether a folder is one student's Git repository, rather than a class's folder under Git."""
        authors = filter(self._may_have_work, named)
        has_authors = any(author.platform or _is_named_like_a_student(author) for author in authors)
        return bool(unnamed) and not has_authors and (folder / ".git").exists()

    def _has_repeats(self, submissions: Sequence[Submission]) -> bool:
        """Return whether there is work for one lesson several times, as with different students' email attachments."""
        names = [one.student for one in submissions if self._may_have_work(one)]
        names = [name for name in names if not JUPYTER_COPY.search(name) and name not in self.modules]
        return len({"".join(LESSON_NAME.findall(name)).lower() for name in names}) < len(names)


def is_archive(name: str) -> bool:
    """Return whether a file is named like an archive or a compressed file of any format."""
    file_type, compression = FILE_TYPES.guess_file_type(name.lower())
    return bool(compression or ".tar." in name.lower() or ARCHIVE_TYPE.fullmatch(file_type or ""))


def _make_submission(path: Path, label: Label, paths: list[Path]) -> Submission:
    """Return a submission of ``paths`` by the author that the label of ``path`` names."""
    name = label.name if label.platform else label.name or to_printable(path.name)
    return Submission(format_label(name, label.platform, label.number), name, label.number, label.platform, paths)


def _is_hidden(path: Path) -> bool:
    """Return whether a path is a tool's settings or backups, such as .gitignore or .ipynb_checkpoints."""
    return path.name.startswith(".") and not NOTEBOOK_OR_ZIP.search(path.name)


def _is_named_like_a_student(submission: Submission) -> bool:
    first = submission.paths[0]
    return first.is_dir() or is_full_name(submission.name) or bool(LESSON_NAME.search(first.name))


def _has_platform_names(archive: Path) -> bool:
    """Return whether an archive looks like a Canvas or Moodle download, without unpacking it."""
    names: Sequence[str] = ()
    with suppress(*ARCHIVE_ERRORS, OSError), zipfile.ZipFile(archive) as zip_file:  # Grading reports the error.
        names = zip_file.namelist()
    return any(parse_label(part, is_folder=False).platform for name in names for part in name.split("/"))
