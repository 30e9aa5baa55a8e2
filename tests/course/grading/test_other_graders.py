"""What `minilayup course export` writes, graded by the real nbgrader and the real Otter-Grader.

They bring many packages, so they live in an environment of their own, which sees that of the tests and is made once.
"""

from __future__ import annotations

import csv
import json
import os
import site
import subprocess
import sys
from pathlib import Path

import pytest

from minilayup.course.bundled import shipped_notebooks
from minilayup.course.grading.handout import export
from minilayup.course.grading.otter import write_tests
from minilayup.course.notebook import source

pytestmark = [pytest.mark.grading, pytest.mark.timeout(900)]  # the first time pip installs them

GRADERS = Path(__file__).parents[3] / ".venv" / "graders"
PACKAGES = ["nbgrader==0.9.6", "otter-grader==7.0.0"]
NUMBERS = {"04.1": {"lr": 0.04}}
WORKERS = 10  # what this learning rate bears; the lesson's own one bears 8
BOOK = "04_hogwild.ipynb"


@pytest.fixture(scope="module")
def graders():
    """The folder with the commands nbgrader and otter."""
    done = GRADERS / " ".join(PACKAGES)
    if not done.exists():
        subprocess.run([sys.executable, "-m", "venv", "--clear", GRADERS], check=True)
        lines = [f"import site; site.addsitedir({folder!r})" for folder in site.getsitepackages()]
        next(GRADERS.glob("lib/*/site-packages")).joinpath("tests.pth").write_text("\n".join(lines), encoding="utf-8")
        install = [GRADERS / "bin" / "python", "-m", "pip", "install", "--quiet", *PACKAGES]
        pip = subprocess.run(install, capture_output=True, text=True, check=False)
        if pip.returncode:
            pytest.skip(f"pip could not install {' and '.join(PACKAGES)}: {pip.stderr.strip().splitlines()[-1]}")
        done.touch()
    return GRADERS / "bin"


@pytest.fixture
def call(graders, tmp_path):
    """Run one of the commands in a folder; what it has printed."""

    def run(folder, command, *arguments):
        path = f"{graders}{os.pathsep}{os.environ['PATH']}"  # nbgrader calls a command that lies beside it
        own = {"PATH": path, "HOME": str(tmp_path), "MINILAYUP_FAST": "1", "OMP_NUM_THREADS": "1"}
        ran = subprocess.run(
            [graders / command, *arguments], cwd=folder, env={**os.environ, **own}, text=True, check=False,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip
        assert ran.returncode == 0, ran.stdout
        return ran.stdout

    return run


def texts(book):
    """The texts of a notebook's cells."""
    return [source(cell) for cell in json.loads(book.read_text("utf-8"))["cells"]]


def hand_in(book, path, answers):
    """A student's copy, with the answers in place of the stubs, {"04.1": code}.

    Who has not answered all has also deleted what the answers do not need, which makes the test shorter.
    """
    cells = json.loads(book.read_text("utf-8"))
    if len(answers) < 3:
        needed = ("setup", "stub-", "check-")
        cells["cells"] = [cell for cell in cells["cells"] if cell["id"].startswith(needed)]
    for cell in cells["cells"]:
        id = cell["id"].removeprefix("stub-").replace("-", ".")
        cell["source"] = answers.get(id, source(cell))
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(cells), encoding="utf-8")


def students():
    """Who has answered what, and the points."""
    sections = (shipped_notebooks() / "solutions" / "lesson_04.py").read_text("utf-8").split("# %% ")[1:]
    right = {part.split("\n", 1)[0].strip(): part.split("\n", 1)[1] for part in sections}
    right["04.1"] = f"answer_04_1 = {WORKERS}"
    return {
        "all": (right, 2),
        "half": ({"04.1": "answer_04_1 = 8", "04.2": right["04.2"]}, 1),
        "none": ({}, 0),
    }


def test_nbgrader_gives_the_right_points(call, tmp_path):
    export(tmp_path / "source" / "04", ["04"], NUMBERS)
    call(tmp_path, "nbgrader", "generate_assignment", "04", "--create")
    source_book, released = (tmp_path / room / "04" / BOOK for room in ("source", "release"))
    assert texts(released) == texts(source_book)  # what is to be repaired is still there
    for student, (answers, _) in students().items():
        hand_in(released, tmp_path / "submitted" / student / "04" / BOOK, answers)
    call(
        tmp_path, "nbgrader", "autograde", "04", "--Execute.timeout=600"
    )  # seconds a cell; 30 are few on a busy machine
    call(tmp_path, "nbgrader", "export")
    with open(tmp_path / "grades.csv", newline="", encoding="utf-8") as file:
        found = {row["student_id"]: (float(row["score"]), float(row["max_score"])) for row in csv.DictReader(file)}
    assert found == {student: (points, 2) for student, (_, points) in students().items()}


def test_otter_gives_the_right_points(call, tmp_path):
    export(tmp_path / "handout", ["04"], NUMBERS)
    (tests,) = write_tests(tmp_path / "otter", ["04"], NUMBERS)
    call(tests, "otter", "generate")
    for student, (answers, points) in students().items():
        book = tmp_path / student / BOOK
        hand_in(tmp_path / "handout" / BOOK, book, answers)
        call(book.parent, "otter", "run", BOOK, "-a", str(tests / "autograder.zip"))
        results = json.loads((book.parent / "results.json").read_text("utf-8"))["tests"]
        graded = [test for test in results if "max_score" in test]
        assert (sum(test["score"] for test in graded), sum(test["max_score"] for test in graded)) == (points, 2), (
            results
        )
