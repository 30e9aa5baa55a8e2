"""Measure the grader's own work for classes of several sizes: ``python bench/grader.py``.

Every student submits a full copy of each lesson through Canvas, one lesson per run. The kernels are replaced by a
constant result, which leaves the roster, matching, the grade book and the reports.
"""

import json
import tempfile
import time
import zipfile
from pathlib import Path
from unittest.mock import patch

from typer.testing import CliRunner

from minilayup.cli import app
from minilayup.course.bundled import notebook
from minilayup.course.exercise import Verdict
from minilayup.course.grading.judge import Judgment
from minilayup.course.grading.parameters import derive_parameters
from minilayup.course.grading.records import get_exercises
from minilayup.course.lesson import LESSONS

CLASS_SIZES = (500, 2_000)


def judge(lesson: str, *arguments: object, **options: object) -> Judgment:
    hint = "Use the formula."
    return Judgment({id: Verdict(id.endswith("1"), "a number", "another", hint) for id in get_exercises(lesson)})


def measure(size: int, lesson: str, folder: Path) -> float:
    """Grade one lesson for a class, and return the CPU time in seconds."""
    roster = folder / "class.csv"
    roster.write_text("name,number\n" + "".join(f"First{k} Last{k},{7000 + k}\n" for k in range(size)), "utf-8")
    text = notebook(lesson).read_text("utf-8")
    with zipfile.ZipFile(folder / "in.zip", "w", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
        for k in range(size):
            parameters = json.dumps(derive_parameters("secret", str(7000 + k), lesson)).replace('"', "'")
            handout = text.replace(f'open(\\"{lesson}\\")', f"open('{lesson}', numbers={parameters})")
            archive.writestr(f"last{k}first{k}_{100 + k}_9001_{lesson}.ipynb", handout)

    options = ["--out", str(folder / "grades"), "--roster", str(roster), "--key", "secret"]
    start = time.process_time()
    with patch("minilayup.course.grading.runner.judge", judge):
        result = CliRunner().invoke(app, ["course", "grade", str(folder / "in.zip"), *options], catch_exceptions=False)
    if f"{size} graded" not in result.output:
        raise RuntimeError(result.output)
    return time.process_time() - start


if __name__ == "__main__":
    for size in CLASS_SIZES:
        with tempfile.TemporaryDirectory() as scratch:
            seconds = [measure(size, lesson, Path(scratch)) for lesson in LESSONS]
        print(f"{size:,} students, CPU seconds per run:", *(f"{value:.1f}" for value in seconds), flush=True)
