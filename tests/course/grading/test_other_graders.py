"""Tests that grade exported handouts with the real nbgrader and Otter-Grader.

Both have many dependencies, so they are installed once into a separate environment on top of the test environment.
"""

import csv
import json
import os
import re
import site
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from minilayup.course.bundled import shipped_notebooks
from minilayup.course.grading.handout import export
from minilayup.course.grading.otter import write_tests
from minilayup.course.notebook import source
from minilayup.course.origin import Origin

# The first run installs the graders.
pytestmark = [pytest.mark.grading, pytest.mark.exhaustive, pytest.mark.timeout(900)]

GRADERS = Path(__file__).parents[3] / ".venv" / "graders"
PACKAGES = ["nbgrader==0.9.6", "otter-grader==7.0.0"]
NUMBERS = {"04.1": {"lr": 0.04}}
WORKERS = 10  # The answer to 04.1 at this learning rate. At the default rate it is 8.
NOTEBOOK = "04_hogwild.ipynb"


@pytest.fixture(scope="module")
def graders():
    """Install nbgrader and Otter if necessary, and return the folder of their executables."""
    stamp = GRADERS / " ".join(PACKAGES)
    if not stamp.exists():
        subprocess.run([sys.executable, "-m", "venv", "--clear", GRADERS], check=True)
        lines = [f"import site; site.addsitedir({folder!r})" for folder in site.getsitepackages()]
        next(GRADERS.glob("lib/*/site-packages")).joinpath("tests.pth").write_text("\n".join(lines), encoding="utf-8")
        install = [GRADERS / "bin" / "python", "-m", "pip", "install", "--quiet", *PACKAGES]
        pip = subprocess.run(install, capture_output=True, text=True, check=False)
        if pip.returncode:
            pytest.skip(f"pip could not install {' and '.join(PACKAGES)}: {pip.stderr.strip().splitlines()[-1]}")
        stamp.touch()
    return GRADERS / "bin"


@pytest.fixture
def run_grader(graders, tmp_path):
    """Return a function that runs a grader command in a folder and returns its output."""

    def run(folder, command, *arguments):
        path = f"{graders}{os.pathsep}{os.environ['PATH']}"  # nbgrader calls another executable in this folder.
        overrides = {"PATH": path, "HOME": str(tmp_path), "MINILAYUP_FAST": "1", "OMP_NUM_THREADS": "1"}
        result = subprocess.run(
            [graders / command, *arguments],
            cwd=folder,
            env={**os.environ, **overrides},
            text=True,
            check=False,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        assert result.returncode == 0, result.stdout
        return result.stdout

    return run


def read_sources(notebook):
    """Return the source of each cell in a notebook."""
    return [source(cell) for cell in json.loads(notebook.read_text("utf-8"))["cells"]]


def write_submission(notebook, path, answers):
    """Copy a notebook, replacing its stubs with ``answers``, given as {exercise ID: code}.

    To save time, a partial submission keeps only the setup, answer and check cells.
    """
    document = json.loads(notebook.read_text("utf-8"))
    if len(answers) < 3:
        needed = ("setup", "stub-", "check-")
        document["cells"] = [cell for cell in document["cells"] if cell["id"].startswith(needed)]
    for cell in document["cells"]:
        id = cell["id"].removeprefix("stub-").replace("-", ".")
        cell["source"] = answers.get(id, source(cell))
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(document), encoding="utf-8")


def make_students():
    """Return {student: (answers, expected points)}."""
    sections = (shipped_notebooks() / "solutions" / "lesson_04.py").read_text("utf-8").split("# %% ")[1:]
    solutions = {}
    for section in sections:
        id, code = section.split("\n", 1)
        solutions[id.strip()] = code
    solutions["04.1"] = f"answer_04_1 = {WORKERS}"
    return {
        "all": (solutions, 3),
        "half": ({"04.1": "answer_04_1 = 8", "04.2": solutions["04.2"]}, 1),
        "none": ({}, 0),
    }


def test_nbgrader_awards_expected_points(run_grader, tmp_path):
    export(tmp_path / "source" / "04", ["04"], NUMBERS)
    run_grader(tmp_path, "nbgrader", "generate_assignment", "04", "--create")
    original, released = (tmp_path / stage / "04" / NOTEBOOK for stage in ("source", "release"))
    assert read_sources(released) == read_sources(original)  # nbgrader must keep the code that students repair.
    for student, (answers, _) in make_students().items():
        write_submission(released, tmp_path / "submitted" / student / "04" / NOTEBOOK, answers)
    # The default of 30 seconds per cell is too short on a busy machine.
    run_grader(tmp_path, "nbgrader", "autograde", "04", "--Execute.timeout=600")
    run_grader(tmp_path, "nbgrader", "export")
    with open(tmp_path / "grades.csv", newline="", encoding="utf-8") as file:
        scores = {row["student_id"]: (float(row["score"]), float(row["max_score"])) for row in csv.DictReader(file)}
    assert scores == {student: (points, 3) for student, (_, points) in make_students().items()}


def test_otter_awards_expected_points(run_grader, tmp_path):
    export(tmp_path / "handout", ["04"], NUMBERS)
    (tests,) = write_tests(tmp_path / "otter", ["04"], NUMBERS, Origin())
    run_grader(tests, "otter", "generate")
    environment = zipfile.Path(tests / "autograder.zip", "environment.yml").read_text("utf-8")
    assert re.findall(r"\bpython=\S+", environment) == ["python=3.15"]
    for student, (answers, points) in make_students().items():
        notebook = tmp_path / student / NOTEBOOK
        write_submission(tmp_path / "handout" / NOTEBOOK, notebook, answers)
        run_grader(notebook.parent, "otter", "run", NOTEBOOK, "-a", str(tests / "autograder.zip"))
        results = json.loads((notebook.parent / "results.json").read_text("utf-8"))["tests"]
        graded = [test for test in results if "max_score" in test]
        assert sum(test["score"] for test in graded) == points, results
        assert sum(test["max_score"] for test in graded) == 3, results
