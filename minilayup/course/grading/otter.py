"""What Otter-Grader needs to grade a hand-out: a test for each exercise that counts, and what is to be installed."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

from ..lesson import LESSONS, Lesson, Numbers
from .handout import Files, write
from .instructions import SMALL_TORCH, package

CASE = """\
>>> from minilayup import course
>>> verdict = course.open({lesson!r}, numbers={numbers}).grade({id!r}, {answer})
>>> assert verdict.passed, verdict
"""


def write_tests(
    folder: str | Path, lessons: Sequence[str] = (), numbers: Numbers | None = None, home: str = ""
) -> list[Path]:
    """Write a folder for each lesson, in which ``otter generate`` makes an autograder.zip; the folders.

    They are the instructor's, so they must not lie in a hand-out.  The arguments are those of `handout.export`.
    """
    files: Files = {}
    for lesson in lessons or LESSONS:
        own = {id: dict(given) for id, given in (numbers or {}).items() if id.startswith(f"{lesson}.")}
        needed = [f"--extra-index-url {SMALL_TORCH}", "torch", "torchvision", package(home)]
        files[f"{lesson}/requirements.txt"] = "\n".join([*needed, ""]).encode()
        for id, exercise in Lesson(lesson, numbers=own).exercises.items():
            if exercise.graded:
                name = id.replace(".", "_")
                code = CASE.format(lesson=lesson, numbers=json.dumps(own), id=id, answer=f"answer_{name}")
                files[f"{lesson}/tests/q{name}.py"] = _test(f"q{name}", code).encode()
    write(Path(folder), files)
    return [Path(folder) / lesson for lesson in lessons or LESSONS]


def _test(name: str, code: str) -> str:
    """A file in the form that Otter has from OK, another grader."""
    case = {"code": code, "hidden": False, "locked": False}
    test = {"name": name, "points": 1, "suites": [{"cases": [case], "scored": True, "type": "doctest"}]}
    return f"OK_FORMAT = True\n\ntest = {test!r}\n"
