"""Access to the course notebooks, which are bundled with both a checkout and an installed package."""

from __future__ import annotations

import posixpath
import re
from functools import partial
from pathlib import Path

from ..errors import ArgumentError
from .lesson import LESSONS
from .writing import explain_write_errors, write_file

PACKAGE = Path(__file__).resolve().parents[1]
DEFAULT_FOLDER = Path("minilayup-lessons")  # Where an installed package copies the notebooks.
REFERENCE = "reference"  # The subfolder of a student's folder with the manual pages and source files that are linked.
RELATIVE_LINK = re.compile(r"\[([^\[\]]*)\]\(([\w./-]+)(#[^)\s]*)?\)")


def locate(path: str) -> Path:
    """Return where a file of the repository, such as "docs/glossary.md", is in this checkout or installed package."""
    bundled = PACKAGE / f"_{path}"
    return bundled if bundled.exists() else PACKAGE.parent / path


def shipped_notebooks() -> Path:
    """Return the notebook folder: inside an installed package, or next to the package in a checkout.

    Raises:
        ArgumentError: If the notebooks are missing.
    """
    folder = locate("notebooks")
    if not (folder / "00_start_here.ipynb").is_file():
        raise ArgumentError(f"The course notebooks are missing from {folder}. Reinstall minilayup.")
    return folder


def notebook(lesson: str) -> Path:
    """Return the path of the bundled notebook for a lesson number such as "04"."""
    return shipped_notebooks() / f"{lesson}_{LESSONS[lesson]}.ipynb"


def list_project_files() -> list[str]:
    """Return the files of the programming project, relative to the notebook folder."""
    folder = shipped_notebooks()
    patterns = ("project/*.md", "project/*.ini", "project/*.py", "project/mylayup/*.py", "project/tests/*.py")
    return sorted(file.relative_to(folder).as_posix() for pattern in patterns for file in folder.glob(pattern))


def lesson_folder(chosen: Path | None = None) -> Path:
    """Return the folder in which a student works on the notebooks, copying any missing files into it.

    Solutions are not copied. Existing files are never overwritten, because they may contain the student's answers.
    The exception is `REFERENCE`, which follows the installed version.

    Args:
        chosen: The folder to use. Defaults to ``notebooks/`` in a checkout, and otherwise to `DEFAULT_FOLDER` in the
            working directory.

    Raises:
        ArgumentError: If the folder is not writable.
    """
    source = shipped_notebooks()
    if chosen is None and source.parent != PACKAGE:
        return source

    folder = (DEFAULT_FOLDER if chosen is None else chosen).resolve()
    files = (file for file in source.rglob("*") if file.suffix in (".ipynb", ".md", ".svg", ".png"))
    paths = [f"notebooks/{file.relative_to(source).as_posix()}" for file in files]
    paths += [f"notebooks/{file}" for file in list_project_files()]
    with explain_write_errors(folder):
        for path in paths:  # The list grows by the files that these link to.
            content = locate(path).read_bytes()
            if path.endswith((".ipynb", ".md")):
                content = RELATIVE_LINK.sub(partial(_redirect, path, paths), content.decode()).encode()
            copy = folder / _place(path)
            if not (path.startswith("notebooks/") and copy.exists()):
                write_file(copy, content)
    return folder


def _place(path: str) -> str:
    """Return the path in a student's folder of a file of the repository."""
    return path.removeprefix("notebooks/") if path.startswith("notebooks/") else f"{REFERENCE}/{path}"


def _redirect(path: str, paths: list[str], link: re.Match[str]) -> str:
    """Point a link in ``path`` at its target's copy, which is added to ``paths``. Without a target, keep its text."""
    target = posixpath.normpath(posixpath.join(posixpath.dirname(path), link[2]))
    if not locate(target).is_file() or "solutions/" in target:
        return link[1]
    if target not in paths:
        paths.append(target)
    return f"[{link[1]}]({posixpath.relpath(_place(target), posixpath.dirname(_place(path)) or '.')}{link[3] or ''})"
