"""The notebooks for whoever works on them: a checkout has them, and an installed package carries them along."""

from __future__ import annotations

import shutil
from pathlib import Path

from ..errors import ArgumentError
from .lesson import LESSONS

PACKAGE = Path(__file__).resolve().parents[1]
OWN = Path("minilayup-lessons")  # where an installed package puts them, if nobody says where


def shipped_notebooks() -> Path:
    """The notebooks inside the installed package, or beside it in a checkout.

    Raises: `ArgumentError` if there are none.
    """
    inside, beside = PACKAGE / "_notebooks", PACKAGE.parent / "notebooks"
    found = inside if inside.is_dir() else beside
    if not (found / "00_start_here.ipynb").is_file():
        raise ArgumentError(f"the notebooks are missing from {found}: install minilayup again")
    return found


def notebook(lesson: str) -> Path:
    """A lesson's notebook, as it is handed out."""
    return shipped_notebooks() / f"{lesson}_{LESSONS[lesson]}.ipynb"


def lesson_folder(chosen: Path | None = None) -> Path:
    """The folder to work in; what is missing there is copied, but for the solutions, and what is there stays: it may
    hold somebody's answers.

    Args:
        chosen: default the checkout's own notebooks, or, where there is no checkout, `OWN` in the current folder.
    """
    source = shipped_notebooks()
    if chosen is None and source.parent != PACKAGE:
        return source
    folder = (OWN if chosen is None else chosen).resolve()
    try:
        for file in source.rglob("*"):
            copy = folder / file.relative_to(source)
            if file.suffix in (".ipynb", ".md", ".svg") and not copy.exists():
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(file, copy)
    except OSError as error:
        raise ArgumentError(f"folder={str(folder)!r} cannot be written to ({error.strerror}): choose another") from None
    return folder
