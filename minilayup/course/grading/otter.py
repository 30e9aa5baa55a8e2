"""Export of Otter-Grader files: one test per graded exercise, and the environment to run them in."""

import json
from collections.abc import Sequence
from pathlib import Path

from ..lesson import LESSONS, Numbers
from ..origin import Origin
from .handout import EXPERIMENT, Files, write_new_files
from .instructions import CPU_TORCH_INDEX
from .parameters import select_parameters
from .project import PROJECT
from .records import list_graded_exercises

ENVIRONMENT = "dependencies:\n  - python=3.15\n"  # Otter would build its image with an older Python.

DOCTEST = """\
>>> import contextlib, io
>>> from minilayup import course
>>> with contextlib.redirect_stdout(io.StringIO()):  # Any output of the answer would fail a doctest.
...     verdict = course.open({lesson!r}, numbers={numbers}).grade({id!r}, {answer})
>>> assert verdict.passed, verdict
"""


def write_tests(folder: Path, lessons: Sequence[str], numbers: Numbers, home: Origin) -> list[Path]:
    """Write one folder per lesson in which ``otter generate`` builds an autograder.zip, and return the folders.

    The tests are for the instructor, so ``folder`` must be outside the handout. See `handout.export` for the arguments.
    """
    requirements = f"--extra-index-url {CPU_TORCH_INDEX}\ntorch\ntorchvision\n{home.format_requirement('lab')}\n"
    graded = [lesson for lesson in lessons or LESSONS if lesson not in (EXPERIMENT, PROJECT)]
    files: Files = {}
    for lesson in graded:
        files[f"{lesson}/requirements.txt"] = requirements.encode()
        files[f"{lesson}/environment.yml"] = ENVIRONMENT.encode()
        overrides = select_parameters(numbers, lesson)
        for id in list_graded_exercises(lesson):
            name = id.replace(".", "_")
            code = DOCTEST.format(lesson=lesson, numbers=json.dumps(overrides), id=id, answer=f"answer_{name}")
            files[f"{lesson}/tests/q{name}.py"] = _format_test(f"q{name}", code).encode()

    write_new_files(folder, files)
    return [folder / lesson for lesson in graded]


def _format_test(name: str, code: str) -> str:
    """Wrap a doctest in the test file format that Otter inherited from the OK autograder."""
    case = {"code": code, "hidden": False, "locked": False}
    test = {"name": name, "points": 1, "suites": [{"cases": [case], "scored": True, "type": "doctest"}]}
    return f"OK_FORMAT = True\n\ntest = {test!r}\n"
