"""What a lesson's set-up cell opens: versions, the scale switch, stored results, checks and solutions."""

from __future__ import annotations

import importlib
import os
import platform
import sys
from collections.abc import Mapping
from contextlib import nullcontext, redirect_stderr
from pathlib import Path
from typing import Any

import torch

from ..errors import choose
from .exercise import Exercise, Verdict
from .stored import stored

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
    "99": "capstone",
}


Numbers = Mapping[str, Mapping[str, float]]  # exercise: name: number
NOTEBOOKS = Path(__file__).parents[2] / "notebooks"  # in a checkout


class Lesson:
    """One lesson of the course.

    Attributes:
        number: such as "04".
        seed: of everything random in the lesson.
        fast: whether the environment variable MINILAYUP_FAST asks for the short version, as the tests do.
        exercises: {"04.1": `Exercise`, …}.

    Args:
        folder: where the notebooks lie; default: found from the working directory or the checkout.
        numbers: what exercises ask with in place of their own numbers, {"04.1": {name: number}}.
    """

    def __init__(self, number: str, seed: int = 0, folder: Path | None = None, numbers: Numbers | None = None) -> None:
        self.number, self.seed = choose("lesson", number, LESSONS), seed
        self.fast = os.environ.get("MINILAYUP_FAST", "") not in ("", "0")
        checks = importlib.import_module(f"{__package__}.lessons.lesson_{number}")
        self.exercises: dict[str, Exercise] = {exercise.id: exercise for exercise in checks.EXERCISES}
        for id, own in (numbers or {}).items():
            self.exercises[id] = self.exercises[choose("exercise", id, self.exercises)].with_numbers(own)
        self._folder = folder
        self._tried: set[str] = set()

    def __str__(self) -> str:
        """What the set-up cell prints: the versions, the machine, and what may differ on the reader's."""
        from importlib.metadata import version

        packages = ("minilayup", "torch", "matplotlib", "ipywidgets", "ipykernel")
        gil = getattr(sys, "_is_gil_enabled", lambda: True)()
        cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
        gpus = torch.cuda.device_count() if torch.cuda.is_available() else 0
        here = "a GPU" if gpus and self.number == "10" else "the CPU"
        return "\n".join(
            [
                f"lesson {self.number}, seed {self.seed}{', short version (MINILAYUP_FAST)' if self.fast else ''}",
                f"Python {platform.python_version()}, {'with' if gil else 'without'} the global interpreter lock; "
                + ", ".join(f"{name} {version(name)}" for name in packages),
                f"{cores} cores, {gpus or 'no'} CUDA GPU{'s' * (gpus > 1)}; this lesson computes on {here}",
            ]
        )

    def scaled(self, full: int, short: int) -> int:
        """``full``, or ``short`` in the short version."""
        return short if self.fast else full

    def results(self, name: str | None = None) -> dict[str, Any]:
        """The stored, regenerated measurements of a lesson: ``data/results/lesson04.json`` for "04"."""
        return stored(f"lesson{name or self.number}")

    def grade(self, id: str, answer: Any) -> Verdict:
        """The verdict on an answer, not printed."""
        verdict = self.exercises[choose("exercise", id, self.exercises)].grade(answer)
        if verdict.tried:
            self._tried.add(id)
        return verdict

    def check(self, id: str, answer: Any) -> None:
        """Print what was expected, what the answer does, and a hint.  An untouched stub is told so, not failed.

        Raises: AssertionError where nbgrader runs the notebook, which gives points to each check without an error.
        """
        graded = "NBGRADER_EXECUTION" in os.environ
        with redirect_stderr(sys.stdout) if graded else nullcontext():  # there a warning costs the points
            verdict = self.grade(id, answer)
        if graded and not verdict.passed and (verdict.tried or self.exercises[id].graded):
            raise AssertionError(f"{id} {verdict}")
        if not verdict.tried:
            exercise = self.exercises[id]
            print(f"{id} “{exercise.title}”: not tried yet. About {exercise.minutes} minutes.")  # noqa: T201
            if answer is None:
                print("  (Your answer is None. If it is to be a function, give its name without ().)")  # noqa: T201
        else:
            print(f"{id} {verdict}")  # noqa: T201

    def reveal(self, id: str) -> None:
        """Show the solution of an exercise, after one attempt."""
        choose("exercise", id, self.exercises)
        if id not in self._tried:
            print(f"{id}: try it once first, with check({id!r}, …); then this shows a solution.")  # noqa: T201
            return
        try:
            print(self.solution(id))  # noqa: T201
        except FileNotFoundError as error:
            print(f"{id}: {error}")  # noqa: T201

    def solution(self, id: str) -> str:
        """The solution's text, from ``notebooks/solutions/``.

        Raises: FileNotFoundError in a copy of the course that was handed out without them.
        """
        path = self._find() / "solutions" / f"lesson_{self.number}.py"
        sections = path.read_text(encoding="utf-8").split("# %% ")[1:]
        found = {section.split("\n", 1)[0].strip(): section.split("\n", 1)[1].strip() for section in sections}
        return found[choose("solution", id, found)]

    def _find(self) -> Path:
        for folder in (self._folder, Path.cwd(), Path.cwd() / "notebooks", NOTEBOOKS):
            if folder is not None and (folder / "solutions").is_dir():
                return folder
        raise FileNotFoundError("this copy of the course has no solutions; ask whoever teaches it")


def open(number: str, seed: int = 0, numbers: Numbers | None = None) -> Lesson:
    """Open a lesson by its number, such as "04"; with other ``numbers`` in its exercises, {"04.1": {name: number}}."""
    return Lesson(number, seed, numbers=numbers)
