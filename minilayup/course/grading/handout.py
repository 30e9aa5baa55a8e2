"""Export of student handouts: self-contained notebooks with nbgrader metadata, and START.md."""

import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ..._version import __version__
from ...errors import ArgumentError, choose
from ..bundled import list_project_files, notebook, shipped_notebooks
from ..exercise import Exercise
from ..hosted import make_standalone
from ..lesson import LESSONS, Lesson, Numbers
from ..notebook import serialize, source
from ..origin import Origin, to_origin
from ..writing import explain_write_errors, write_file
from .instructions import format_instructions
from .notebook import KEY_CHECK_KEY, SEED_VERSION, SEED_VERSION_KEY
from .parameters import derive_key_check, derive_parameters, pass_parameters, select_parameters
from .project import PROJECT
from .roster import Entry, make_folder_names
from .text import read_text

Files = dict[str, bytes]  # Relative path -> file content.

EXPERIMENT = "quick_gpu_experiment"  # Not a lesson. Like the project, it is exported only on request.
EXERCISE_CELL_ID = re.compile(r"(?P<role>exercise|check)-\d\d-(?P<index>\d)")

# The start of a handout's setup cell. It has to run on older releases, and only prints, because most cells still work.
VERSION_CHECK = """\
import minilayup

if [int(part) for part in minilayup.__version__.split(".")[:2]] < [{0}, {1}]:
    print(f"This notebook needs minilayup {0}.{1} or newer, but you have {{minilayup.__version__}}, so cells may fail.")
    print("To upgrade, run this line in a new cell, and then restart the kernel:")
    print({command!r})

"""


def export(
    folder: str | Path,
    lessons: Sequence[str] = (),
    numbers: Numbers | None = None,
    home: str | Origin = "",
    start: Path | None = None,
) -> list[Path]:
    """Write a handout without solutions or outputs and return the paths of its files.

    Args:
        folder: The output folder.
        lessons: Lesson numbers, such as "04", "project" or "quick_gpu_experiment". Defaults to all lessons.
        numbers: Overrides for exercise parameters, such as ``{"04.1": {"lr": 0.04}}``.
        home: The repository URL or `Origin` to install from and link to. Without it, the install cell asks for a URL,
            and links to files outside the handout become plain text.
        start: A file to use instead of the default START.md.

    Raises:
        ArgumentError: If one of the files already exists, since it may contain a student's work.
    """
    files = _collect_files(lessons, numbers or {}, to_origin(home), start)
    return write_new_files(Path(folder), files)


def export_each(
    folder: Path, students: Sequence[Entry], key: str, lessons: Sequence[str], home: Origin, start: Path | None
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
    variants: dict[str, bytes] = {}  # A lesson has a few dozen, however large the class is.
    for student, name in zip(students, folder_names):
        files |= {f"{name}/{file}": content for file, content in shared.items()}
        for lesson, file in included.items():
            if lesson in LESSONS and (parameters := derive_parameters(key, student.seed, lesson)):
                variant = repr(parameters)
                if variant not in variants:
                    variants[variant] = _prepare_notebook(lesson, parameters, included, home, key=key)
                files[f"{name}/{file.name}"] = variants[variant]

    write_new_files(folder, files)
    return [folder / name for name in folder_names]


def write_new_files(folder: Path, files: Files) -> list[Path]:
    """Write files into a folder and return their paths.

    Raises:
        ArgumentError: If writing fails, or, before anything is written, if one of the files exists.
    """
    paths = [folder / name for name in files]
    for path in paths:
        if path.exists():
            raise ArgumentError(f"{path} already exists and may contain someone's work. Choose another folder.")

    with explain_write_errors(folder):
        for path, content in zip(paths, files.values()):
            write_file(path, content)
    return paths


def _collect_files(lessons: Sequence[str], numbers: Numbers, origin: Origin, start: Path | None) -> Files:
    """Build all files of one handout in memory."""
    included = _list_notebooks(lessons)
    files = {file.name: _prepare_notebook(lesson, numbers, included, origin) for lesson, file in included.items()}

    instructions = format_instructions(origin) if start is None else read_text(start)
    files["START.md"] = instructions.encode()
    if PROJECT in lessons:
        files |= {file: (shipped_notebooks() / file).read_bytes() for file in list_project_files()}
    return files | origin.files


def _list_notebooks(lessons: Sequence[str]) -> dict[str, Path]:
    """Map each selected lesson to its bundled notebook."""
    paths = {lesson: notebook(lesson) for lesson in LESSONS} | {EXPERIMENT: shipped_notebooks() / f"{EXPERIMENT}.ipynb"}
    chosen = [choose("lesson", lesson, [*paths, PROJECT]) for lesson in lessons or LESSONS]
    return {lesson: paths[lesson] for lesson in chosen if lesson != PROJECT}


def _prepare_notebook(lesson: str, numbers: Numbers, included: dict[str, Path], origin: Origin, key: str = "") -> bytes:
    """Return a lesson's notebook as students receive it. With ``key``, it is marked as an individual handout."""
    file = included[lesson]
    document = json.loads(file.read_text("utf-8"))
    if lesson in LESSONS:
        _prepare_exercises(document, lesson, numbers, origin)
    make_standalone(document, file, origin, [path.name for path in included.values()])
    if key:
        document["metadata"] |= {SEED_VERSION_KEY: SEED_VERSION, KEY_CHECK_KEY: derive_key_check(key)}
    return serialize(document)


def _prepare_exercises(document: dict[str, Any], lesson: str, numbers: Numbers, origin: Origin) -> None:
    """Write exercise parameters, nbgrader metadata and the required version into a lesson's notebook."""
    overrides = select_parameters(numbers, lesson)
    exercises = Lesson(lesson, numbers=overrides).exercises

    for cell in document["cells"]:
        text = source(cell)
        if match := EXERCISE_CELL_ID.fullmatch(cell["id"]):
            exercise = exercises[f"{lesson}.{match['index']}"]
            if match["role"] == "exercise":
                text = exercise.told(text)
            else:
                cell["metadata"]["nbgrader"] = _make_nbgrader_metadata(cell["id"], exercise)
        elif cell["id"] == "setup":
            command = f'%pip install --upgrade "{origin.format_requirement("notebook")}"'
            text = VERSION_CHECK.format(*__version__.split("."), command=command) + text
            if overrides:
                text = pass_parameters(text, lesson, overrides)
        cell["source"] = text.splitlines(keepends=True)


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
