"""What students get: notebooks whose links work from their folder, with marks for nbgrader, and how to begin."""

from __future__ import annotations

import json
import posixpath
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from urllib.parse import urlsplit

from ...errors import ArgumentError, choose
from ..bundled import notebook, shipped_notebooks
from ..exercise import Exercise
from ..lesson import LESSONS, Lesson, Numbers
from ..notebook import source
from .instructions import start_text
from .parameters import own_numbers
from .roster import Entry, folder_names
from .text import text_of

Files = dict[str, bytes]  # a path in the hand-out: what is in the file

LINK = re.compile(r"```.*?```|`[^`]*`|!?\[(?P<words>[^\]]*)\]\((?P<target>[^)\s]+)\)", re.DOTALL)  # in code none


def export(
    folder: str | Path,
    lessons: Sequence[str] = (),
    numbers: Numbers | None = None,
    home: str = "",
    start: str | Path | None = None,
) -> list[Path]:
    """Write notebooks without solutions into a folder, with their pictures and START.md; the files.

    Args:
        lessons: numbers such as "04"; default all.
        numbers: what exercises ask with in place of their own numbers, {"04.1": {name: number}}.
        home: web address of the repository, to which links to its other files lead; without it they are plain text.
        start: a file in place of the course's START.md.

    Raises: `ArgumentError` if one of the files is already there: it may be somebody's work.
    """
    return write(Path(folder), _files(lessons, numbers or {}, home, start))


def export_each(
    folder: str | Path,
    students: Sequence[Entry],
    key: str,
    lessons: Sequence[str] = (),
    home: str = "",
    start: str | Path | None = None,
) -> list[Path]:
    """Write a folder for each student, whose exercises ask with numbers that the key draws for them; the folders.

    The other arguments, and the errors, are those of `export`.
    """
    if not key.strip():
        raise ArgumentError(
            "the key is empty: give a secret of your own, with --key or MINILAYUP_KEY, and keep it until all is graded"
        )
    shared, there = _files(lessons, {}, home, start), _handed_out(lessons)
    folders, everything = folder_names(students), Files()
    for student, name in zip(students, folders):
        everything |= {f"{name}/{file}": content for file, content in shared.items()}
        for lesson in lessons or LESSONS:
            if own := own_numbers(key, student.number or student.name, lesson):
                everything[f"{name}/{notebook(lesson).name}"] = _book(lesson, own, there, home)
    write(Path(folder), everything)
    return [Path(folder) / name for name in folders]


def write(folder: Path, files: Files) -> list[Path]:
    """Write files into a folder, none of them over another one."""
    there = next((folder / name for name in files if (folder / name).exists()), None)
    if there:
        raise ArgumentError(f"{there} is already there, perhaps with somebody's answers: choose another folder")
    try:
        for name, content in files.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(content)
    except OSError as error:
        raise ArgumentError(f"folder={str(folder)!r} cannot be written to ({error.strerror}): choose another") from None
    return [folder / name for name in files]


def _files(lessons: Sequence[str], numbers: Numbers, home: str, start: str | Path | None) -> Files:
    """All that is handed out."""
    if home and urlsplit(home).scheme not in ("http", "https"):
        raise ArgumentError(f"home={home!r} is no web address: it begins with https://")
    there, files = _handed_out(lessons), Files()
    for name, picture in there.items():
        files[name] = _book(name[:2], numbers, there, home)
        files[picture] = (shipped_notebooks() / picture).read_bytes()
    told = start_text(home) if start is None else text_of(Path(start))
    return {**files, "START.md": told.encode()}


def _handed_out(lessons: Sequence[str]) -> dict[str, str]:
    """Each notebook and its picture."""
    names = [notebook(choose("lesson", number, LESSONS)).name for number in lessons or LESSONS]
    return {name: f"figures/{Path(name).stem}.svg" for name in names}


def _book(lesson: str, numbers: Numbers, there: Mapping[str, str], home: str) -> bytes:
    """A lesson's notebook as it is handed out."""
    book = json.loads(notebook(lesson).read_text("utf-8"))
    own = {id: dict(numbers[id]) for id in numbers if id.startswith(f"{lesson}.") and numbers[id]}
    exercises = Lesson(lesson, numbers=own).exercises
    for cell in book["cells"]:
        text, part = source(cell), re.fullmatch(r"(exercise|check)-(\d\d)-(\d)", cell["id"])
        if cell["cell_type"] == "markdown":
            text = _aimed(text, there, home)
        if part and part[1] == "exercise":
            text = exercises[f"{part[2]}.{part[3]}"].told(text)
        elif part:
            cell["metadata"]["nbgrader"] = _marks(cell["id"], exercises[f"{part[2]}.{part[3]}"])
        elif cell["id"] == "setup" and own:
            text = text.replace(f'open("{lesson}")', f'open("{lesson}", numbers={json.dumps(own)})')
        cell["source"] = text.splitlines(keepends=True)
    return (json.dumps(book, indent=1, ensure_ascii=False) + "\n").encode()


def _marks(id: str, exercise: Exercise) -> dict[str, object]:
    """What nbgrader wants to know of a check.  Stubs have no marks: nbgrader would put its own text in their place."""
    return {
        "schema_version": 3, "grade": True, "grade_id": id, "locked": True, "points": int(exercise.graded),
        "solution": False, "task": False,
    }  # fmt: skip


def _aimed(text: str, there: Mapping[str, str], home: str) -> str:
    """A text whose links lead to what is ``there``, else below ``home``, else nowhere: they are plain text."""

    def aim(link: re.Match[str]) -> str:
        target = link["target"] or ""
        if urlsplit(target).scheme or not urlsplit(target).path or target in {*there, *there.values()}:
            return link[0]
        address = f"{home.rstrip('/').removesuffix('.git')}/blob/HEAD/{posixpath.normpath(f'notebooks/{target}')}"
        return f"[{link['words']}]({address})" if home else link["words"]

    return LINK.sub(aim, text)
