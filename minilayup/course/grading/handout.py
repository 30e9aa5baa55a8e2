"""Export of student handouts: notebooks with working links and nbgrader metadata, their images and START.md."""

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
from .instructions import format_instructions
from .parameters import derive_parameters
from .roster import Entry, make_folder_names
from .text import read_text

Files = dict[str, bytes]  # Relative path -> file content.

# Code blocks and code spans match first, so that their content is never treated as a link.
LINK = re.compile(r"```.*?```|`[^`]*`|!?\[(?P<label>[^\]]*)\]\((?P<target>[^)\s]+)\)", re.DOTALL)
EXERCISE_CELL_ID = re.compile(r"(?P<role>exercise|check)-(?P<lesson>\d\d)-(?P<index>\d)")


def export(
    folder: str | Path,
    lessons: Sequence[str] = (),
    numbers: Numbers | None = None,
    home: str = "",
    start: str | Path | None = None,
) -> list[Path]:
    """Write a handout without solutions and return the paths of its files.

    Args:
        folder: The output folder.
        lessons: Lesson numbers, such as "04". Defaults to all.
        numbers: Overrides for exercise parameters, such as ``{"04.1": {"lr": 0.04}}``.
        home: The repository URL, for links to files outside the handout. Without it, those links become plain text.
        start: A file to use instead of the default START.md.

    Raises:
        ArgumentError: If one of the files already exists, since it may contain a student's work.
    """
    return write_new_files(Path(folder), _collect_files(lessons, numbers or {}, home, start))


def export_each(
    folder: str | Path,
    students: Sequence[Entry],
    key: str,
    lessons: Sequence[str] = (),
    home: str = "",
    start: str | Path | None = None,
) -> list[Path]:
    """Write one handout per student, with exercise parameters derived from the secret ``key``, and return the folders.

    See `export` for the other arguments and the errors.
    """
    if not key.strip():
        raise ArgumentError(
            "The key is empty. Pass a secret with --key or MINILAYUP_KEY, and keep it until grading is complete."
        )
    shared = _collect_files(lessons, {}, home, start)
    included = _list_notebooks(lessons)
    folder_names = make_folder_names(students)

    files: Files = {}
    for student, name in zip(students, folder_names):
        files |= {f"{name}/{file}": content for file, content in shared.items()}
        for lesson in lessons or LESSONS:
            if parameters := derive_parameters(key, student.number or student.name, lesson):
                files[f"{name}/{notebook(lesson).name}"] = _prepare_notebook(lesson, parameters, included, home)

    write_new_files(Path(folder), files)
    return [Path(folder) / name for name in folder_names]


def write_new_files(folder: Path, files: Files) -> list[Path]:
    """Write files into a folder and return their paths.

    Raises:
        ArgumentError: If writing fails, or, before anything is written, if one of the files exists.
    """
    paths = [folder / name for name in files]
    for path in paths:
        if path.exists():
            raise ArgumentError(f"{path} already exists and may contain someone's work. Choose another folder.")

    try:
        for path, content in zip(paths, files.values()):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
    except OSError as error:
        raise ArgumentError(
            f"folder={str(folder)!r} cannot be written to ({error.strerror}). Choose another folder."
        ) from None
    return paths


def _collect_files(lessons: Sequence[str], numbers: Numbers, home: str, start: str | Path | None) -> Files:
    """Build all files of one handout in memory."""
    if home and urlsplit(home).scheme not in ("http", "https"):
        raise ArgumentError(f"home={home!r} is not a URL. Pass an address that starts with https://.")

    included = _list_notebooks(lessons)
    files: Files = {}
    for name, image in included.items():
        files[name] = _prepare_notebook(name[:2], numbers, included, home)
        files[image] = (shipped_notebooks() / image).read_bytes()

    instructions = format_instructions(home) if start is None else read_text(Path(start))
    files["START.md"] = instructions.encode()
    return files


def _list_notebooks(lessons: Sequence[str]) -> dict[str, str]:
    """Map the file name of each lesson's notebook to the path of its preview image."""
    names = [notebook(choose("lesson", number, LESSONS)).name for number in lessons or LESSONS]
    return {name: f"figures/{Path(name).stem}.svg" for name in names}


def _prepare_notebook(lesson: str, numbers: Numbers, included: Mapping[str, str], home: str) -> bytes:
    """Return a lesson's notebook with rewritten links, the given exercise parameters and nbgrader metadata."""
    document = json.loads(notebook(lesson).read_text("utf-8"))
    overrides = {id: dict(values) for id, values in numbers.items() if id.startswith(f"{lesson}.") and values}
    exercises = Lesson(lesson, numbers=overrides).exercises

    for cell in document["cells"]:
        text = source(cell)
        if cell["cell_type"] == "markdown":
            text = _rewrite_links(text, included, home)

        if match := EXERCISE_CELL_ID.fullmatch(cell["id"]):
            exercise = exercises[f"{match['lesson']}.{match['index']}"]
            if match["role"] == "exercise":
                text = exercise.told(text)
            else:
                cell["metadata"]["nbgrader"] = _make_nbgrader_metadata(cell["id"], exercise)
        elif cell["id"] == "setup" and overrides:
            text = text.replace(f'open("{lesson}")', f'open("{lesson}", numbers={json.dumps(overrides)})')
        cell["source"] = text.splitlines(keepends=True)
    return (json.dumps(document, indent=1, ensure_ascii=False) + "\n").encode()


def _make_nbgrader_metadata(cell_id: str, exercise: Exercise) -> dict[str, object]:
    """Return nbgrader metadata for a check cell. Answer cells get none, because nbgrader would replace their text."""
    return {
        "schema_version": 3,
        "grade": True,
        "grade_id": cell_id,
        "locked": True,
        "points": int(exercise.graded),
        "solution": False,
        "task": False,
    }


def _rewrite_links(text: str, included: Mapping[str, str], home: str) -> str:
    """Redirect links to files outside the handout to the repository ``home``, or unlink them if it is empty."""

    def rewrite(link: re.Match[str]) -> str:
        target = link["target"] or ""
        url = urlsplit(target)
        if url.scheme or not url.path or target in included or target in included.values():
            return link[0]
        if not home:
            return link["label"]
        repository = home.rstrip("/").removesuffix(".git")
        path = posixpath.normpath(f"notebooks/{target}")
        return f"[{link['label']}]({repository}/blob/HEAD/{path})"

    return LINK.sub(rewrite, text)
