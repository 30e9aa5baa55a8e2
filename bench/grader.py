"""Measure the grader's own work for classes of several sizes: ``python bench/grader.py``.

Every student submits a full copy of lessons 04 and 05 through Canvas. The kernels are replaced by a constant result,
which leaves the roster, matching, the grade book and the reports.
"""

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

CLASS_SIZES = (500, 1_000, 2_000)


def judge(lesson: str, *arguments: object, **options: object) -> Judgment:
    return Judgment({f"{lesson}.{k}": Verdict(k == 1, "a number", "another", "Use the formula.") for k in (1, 2, 3)})


def measure(size: int, lesson: str, folder: Path) -> float:
    """Grade one lesson for a class, and return the CPU time in seconds."""
    roster = folder / "class.csv"
    roster.write_text("name,number\n" + "".join(f"First{k} Last{k},{7000 + k}\n" for k in range(size)), "utf-8")
    with zipfile.ZipFile(folder / "in.zip", "w", zipfile.ZIP_DEFLATED) as archive:
        for k in range(size):
            archive.write(notebook(lesson), f"last{k}first{k}_{100 + k}_9001_{notebook(lesson).name}")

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
            first, second = (measure(size, lesson, Path(scratch)) for lesson in ("04", "05"))
        print(f"{size:,} students: {first:.1f} CPU seconds for the first week, {second:.1f} for the second")
