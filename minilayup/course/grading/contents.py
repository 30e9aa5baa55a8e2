"""Access to the notebooks and packages of one submission, and to the files that each notebook may see."""

import re
import shutil
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from .files import check_size, list_files, unpack
from .labels import CANVAS, parse_label
from .notebook import MAX_NOTEBOOK_BYTES, Notebook, TooLarge, Unreadable, read_notebook
from .packages import find_packages
from .project import PACKAGE
from .records import NO_SUBMISSION_NOTE
from .submissions import Submission, is_archive
from .workspace import copy_files

MAX_ARCHIVE_DEPTH = 2  # A zip archive can contain itself.
UNOPENED_NOTE = " cannot be unpacked"  # It follows the archive's path. The grade book records this only as a note.
ZIP_ONLY = "the grader opens only zip archives"
CANVAS_REUPLOAD = re.compile(r"-\d+(?=\.\w+$)")  # Canvas renames a second upload of helper.py to helper-1.py.


class Contents:
    """The notebooks and packages of a submission. See `open_submission`.

    Attributes:
        notebooks: The notebooks that can be graded, including those in archives.
        packages: The copies of the project's package.
        notes: Notes on the files that were left out.
        is_oversized: Whether one of these files exceeds a limit.
    """

    def __init__(self, submission: Submission, scratch: Path, is_project: bool) -> None:
        self.notebooks: list[Notebook] = []
        self.notes: list[str] = []
        self.is_oversized = False
        self._scratch = scratch
        self._origins: dict[Path, str] = {}  # For each file, the name of the submitted file that it is or came from.
        self._paths: dict[Path, Path] = {}  # For each file, its path in the submission. An archive counts as a folder.
        self._num_bytes = 0
        self._has_unopened_archive = False

        files, skipped = submission.list_files()
        try:
            for name, file in files:
                self._add(file, Path(name), origin=name)
        except Unreadable as error:
            self._origins.clear()
            self._report("the submission cannot be graded", error)
        self.notes += [f"{name} was skipped, because it is a link or a special file" for name in skipped[:5]]
        self._read_notebooks()

        named = {self._paths[file]: file for file in self._origins if file not in submission.paths}
        named |= {Path(name): file for name, file in _restore_names(submission).items() if file in self._origins}
        self.packages = find_packages(named)

        names = ", ".join(file.name for file in list(self._origins)[:5])
        if not names and not self.notes:
            self.notes.append(NO_SUBMISSION_NOTE)
        elif is_project:
            if names and not self.packages and not self._has_unopened_archive:
                self.notes.append(_explain_absence(names, f"file of {PACKAGE}", "a zip of that folder"))
        elif not self.notebooks and not self.notes:
            note = _explain_absence(names, "notebook", "the .ipynb file")
            self.notes.append(f"{PACKAGE} was skipped: the project is not being graded" if self.packages else note)

    def _add(self, file: Path, path: Path, origin: str, depth: int = 0) -> None:
        """Record a file, or the contents of an archive."""
        is_zip = file.suffix.lower() == ".zip"
        if not is_zip:  # Another archive counts too, because it is copied to the notebook's working folder.
            self._num_bytes += file.stat().st_size
            check_size(self._num_bytes, len(self._origins) + 1)
        if not is_archive(file.name):
            self._origins[file] = origin
            self._paths[file] = path
            return

        try:
            if not is_zip:
                raise Unreadable(f"{ZIP_ONLY}. If it has work to grade, submit that in a zip")
            if depth == MAX_ARCHIVE_DEPTH:
                raise TooLarge(f"archives are nested more than {MAX_ARCHIVE_DEPTH} levels deep")
            folder = unpack(file, self._scratch, used_bytes=self._num_bytes, used_files=len(self._origins))
        except Unreadable as error:
            self._report(f"{path}{UNOPENED_NOTE}", error)
            self._has_unopened_archive = True
            return
        for member in list_files(folder):
            self._add(member, path / member.relative_to(folder), origin, depth + 1)

    def _read_notebooks(self) -> None:
        candidates = list(filter(_is_notebook_like, self._origins))
        # Jupyter's backup copies count only if no other notebook was submitted.
        for file in [file for file in candidates if ".ipynb_checkpoints" not in file.parts] or candidates:
            try:
                self.notebooks.append(read_notebook(file, origin=self._origins[file]))
            except Unreadable as error:
                self._report(f"{file.name} cannot be graded", error)

    def _report(self, problem: str, error: Unreadable) -> None:
        self.notes.append(f"{problem}: {error}")
        self.is_oversized |= isinstance(error, TooLarge)


def _explain_absence(names: str, work: str, fix: str) -> str:
    """Return the note on a submission without work. It also holds for an archive whose name does not tell its kind."""
    return f"the submission ({names}) contains no {work} that can be opened, and {ZIP_ONLY}. Submit {fix}"


def list_unopened(file: str, notes: Iterable[str]) -> list[str]:
    """Return those of a submission's notes that are on an archive that a submitted file is or contains."""
    prefixes = (file + UNOPENED_NOTE, f"{file}/")
    return [note for note in notes if note.startswith(prefixes) and UNOPENED_NOTE in note]


@contextmanager
def open_submission(submission: Submission, is_project: bool = False) -> Iterator[Contents]:
    """Yield a submission's contents. Archives are unpacked into a temporary folder.

    Args:
        submission: The submission.
        is_project: Whether it should have the project's package instead of a notebook.

    Raises:
        OSError: If this machine cannot read or unpack the files. A problem with their content becomes a note instead.
    """
    with tempfile.TemporaryDirectory(prefix="received-") as scratch:
        yield Contents(submission, Path(scratch), is_project)


@contextmanager
def open_working_folder(submission: Submission, notebook: Notebook) -> Iterator[Path]:
    """Yield a folder with the files that were submitted next to a notebook, under their original names."""
    if notebook.file not in submission.paths:
        yield notebook.file.parent
        return

    # The notebook's own folder is shared with the rest of the class.
    with tempfile.TemporaryDirectory(prefix="received-") as scratch:
        folder = Path(scratch)
        for name, path in _restore_names(submission).items():
            if path.is_dir():
                copy_files(path, folder / name)
            elif path.is_file():
                shutil.copyfile(path, folder / name)
        yield folder


def _restore_names(submission: Submission) -> dict[str, Path]:
    """Return a submission's paths by the names that they had before a platform changed them."""
    is_canvas = submission.platform == CANVAS
    labels = {path: parse_label(path.name, path.is_dir(), is_canvas) for path in submission.paths}
    submitted = {label.file for label in labels.values()}
    paths = {}
    for path, label in sorted(labels.items(), key=lambda item: item[1].version):  # The latest upload wins.
        name = label.file if submission.platform and label.file.strip(".") else path.name
        paths[name] = path
        former = CANVAS_REUPLOAD.sub("", name)
        # A student may have chosen both data.csv and data-1.csv, but no module can have a hyphen.
        if is_canvas and path.suffix != ".ipynb" and (path.suffix == ".py" or former not in submitted):
            paths[former] = path
    return paths


def _is_notebook_like(file: Path) -> bool:
    """Return whether a file looks like a notebook by name or content. Some programs save them as .txt or .json."""
    if ".ipynb" in file.name.lower():
        return True
    with open(file, "rb") as stream:
        is_json_object = stream.read(1000).lstrip(b"\xef\xbb\xbf \r\n").startswith(b"{")
    return is_json_object and file.stat().st_size <= MAX_NOTEBOOK_BYTES and b'"cells"' in file.read_bytes()
