"""The `Lesson` object, through which a notebook checks answers, shows solutions and loads stored results."""

import importlib
import os
import platform
import sys
from collections.abc import Mapping
from contextlib import nullcontext, redirect_stderr
from functools import cached_property
from pathlib import Path
from typing import Any
lazy from importlib.metadata import version

from .._version import __version__
from ..errors import choose
from .exercise import Exercise, Verdict
from .resources import stored
lazy from .hardware import Hardware

LESSONS = {
    "00": "start_here",
    "01": "sync_sgd",
    "02": "data_parallel",
    "03": "threads",
    "04": "hogwild",
    "05": "layerwise_updates",
    "06": "decoupled",
    "07": "pd_asgd",
    "08": "gossip",
    "09": "layup",
    "10": "gpu_lab",
    "11": "language_model",
    "12": "locks",
    "13": "theory",
    "99": "capstone",
}


Numbers = Mapping[str, Mapping[str, float]]  # {exercise ID: {parameter name: value}}
NOTEBOOKS = Path(__file__).parents[2] / "notebooks"  # Exists only in a checkout.


class Lesson:
    """One lesson of the course.

    Args:
        number: The lesson number, such as "04".
        seed: The random seed for the lesson's experiments.
        folder: The notebook folder, which contains ``solutions/``. By default, it is searched for in the working
            directory and the checkout.
        numbers: Overrides for exercise parameters, such as ``{"04.1": {"lr": 0.03}}``.

    Attributes:
        fast: Whether the environment variable ``MINILAYUP_FAST`` selects shortened runs, as it does in the tests.
        exercises: The lesson's exercises by ID.
    """

    def __init__(self, number: str, seed: int = 0, folder: Path | None = None, numbers: Numbers | None = None) -> None:
        self.number = choose("lesson", number, LESSONS)
        self.seed = seed
        self.fast = os.environ.get("MINILAYUP_FAST", "") not in ("", "0")
        checks = importlib.import_module(f"{__package__}.lessons.lesson_{number}")
        self.exercises: dict[str, Exercise] = {exercise.id: exercise for exercise in checks.EXERCISES}
        for id, overrides in (numbers or {}).items():
            self.exercises[id] = self.exercises[choose("exercise", id, self.exercises)].with_numbers(overrides)
        self._folder = folder
        self._tried: set[str] = set()
        self._passed: dict[str, Any] = {}

    def __str__(self) -> str:
        """Describe the lesson, package versions and hardware, which may explain why a student's results differ."""
        packages = ("torch", "matplotlib", "ipywidgets", "ipykernel")
        has_gil = sys._is_gil_enabled()
        versions = f"minilayup {__version__}, " + ", ".join(f"{name} {version(name)}" for name in packages)
        return "\n".join(
            [
                f"lesson {self.number}, seed {self.seed}{', short version (MINILAYUP_FAST)' if self.fast else ''}",
                f"Python {platform.python_version()}, GIL {'enabled' if has_gil else 'disabled'}; {versions}",
                str(self.hardware),
            ]
        )

    @cached_property
    def hardware(self) -> Hardware:
        """This machine's devices, with methods for real runs. They are detected on first use."""
        return Hardware(fast=self.fast)

    def scaled(self, full: int, short: int) -> int:
        """Return ``short`` if ``MINILAYUP_FAST`` selects shortened runs, and ``full`` otherwise."""
        return short if self.fast else full

    def results(self, name: str | None = None) -> dict[str, Any]:
        """Load the stored measurements in ``data/results/lesson<name>.json``, by default those of this lesson."""
        return stored(f"lesson{name or self.number}")

    def grade(self, id: str, answer: Any) -> Verdict:
        """Check an answer to an exercise and return the verdict without printing it."""
        verdict = self.exercises[choose("exercise", id, self.exercises)].grade(answer)
        if verdict.tried:
            self._tried.add(id)
        self._passed[id] = answer if verdict.passed else None
        return verdict

    def has_passed(self, id: str, answer: Any) -> bool:
        """Return whether this answer passed the exercise's latest check. If not, print what to do first."""
        if answer is not None and answer is self._passed.get(choose("exercise", id, self.exercises)):
            return True
        print(f"This cell runs your answer to {id}. Make its check pass, then run this cell again.")  # noqa: T201
        return False

    def check(self, id: str, answer: Any) -> None:
        """Check an answer to an exercise and print the verdict. An untouched stub is reported as not tried.

        Raises:
            AssertionError: If the answer fails under nbgrader, which awards points to every cell that does not raise.
        """
        is_nbgrader = "NBGRADER_EXECUTION" in os.environ
        with redirect_stderr(sys.stdout) if is_nbgrader else nullcontext():  # nbgrader fails a cell that warns.
            verdict = self.grade(id, answer)

        if is_nbgrader and not verdict.passed and (verdict.tried or self.exercises[id].graded):
            raise AssertionError(f"{id} {verdict}")

        if not verdict.tried:
            exercise = self.exercises[id]
            print(f"{id} “{exercise.title}”: not tried yet. About {exercise.minutes} minutes.")  # noqa: T201
            if answer is None:
                print("  (Your answer is None. To submit a function, use its name without ().)")  # noqa: T201
        else:
            print(f"{id} {verdict}")  # noqa: T201

    def reveal(self, id: str) -> None:
        """Print the solution of an exercise, provided the student has attempted it."""
        choose("exercise", id, self.exercises)
        if id not in self._tried:
            print(f"{id}: The solution is shown after one attempt. Call check({id!r}, …) first.")  # noqa: T201
            return
        try:
            print(self.solution(id))  # noqa: T201
        except FileNotFoundError as error:
            print(f"{id}: {error}")  # noqa: T201

    def solution(self, id: str) -> str:
        """Return the source code of an exercise's solution, from ``notebooks/solutions/``.

        Raises:
            FileNotFoundError: If this copy of the course was handed out without solutions.
        """
        path = self._find_notebook_folder() / "solutions" / f"lesson_{self.number}.py"
        sections = path.read_text(encoding="utf-8").split("# %% ")[1:]
        solutions = {}
        for section in sections:
            heading, _, code = section.partition("\n")
            solutions[heading.strip()] = code.strip()
        return solutions[choose("solution", id, solutions)]

    def _find_notebook_folder(self) -> Path:
        for folder in (self._folder, Path.cwd(), Path.cwd() / "notebooks", NOTEBOOKS):
            if folder is not None and (folder / "solutions").is_dir():
                return folder
        raise FileNotFoundError("This copy of the course has no solutions. Ask your instructor for them.")


def open(number: str, seed: int = 0, numbers: Numbers | None = None) -> Lesson:
    """Open a lesson of the course.

    Args:
        number: The lesson number, such as "04".
        seed: The random seed for the lesson's experiments.
        numbers: Overrides for exercise parameters, such as ``{"04.1": {"lr": 0.03}}``.
    """
    return Lesson(number, seed, numbers=numbers)
