"""The options of a grading run."""

import os
from collections.abc import Sequence
from dataclasses import dataclass

from ...errors import ArgumentError, number, positive_int
from ..lesson import Numbers
from .parameters import derive_parameters, select_parameters
from .workspace import DEFAULT_LIMITS, Limits


@dataclass(frozen=True)
class Settings:
    """The options of a grading run.

    Attributes:
        limits: The limits on each notebook.
        jobs: Number of submissions to grade in parallel. Defaults to what the usable cores and memory allow.
        again: Whether to regrade unchanged submissions too, and replace their results even with fewer points.
        numbers: The exercise parameters to enforce for the whole class.
        lessons: Lessons to grade, such as "04". Defaults to all. Other notebooks are skipped with a note.
        key: The secret that individual handouts were exported with. Without it and ``numbers``, the parameters are
            those that the grade book remembers or infers.

    Raises:
        ArgumentError: If the operating system is not supported, or a limit or ``jobs`` is not positive.
    """

    limits: Limits = DEFAULT_LIMITS
    jobs: int | None = None
    again: bool = False
    numbers: Numbers | None = None
    lessons: Sequence[str] = ()
    key: str = ""

    def __post_init__(self) -> None:
        if os.name != "posix":
            raise ArgumentError(
                "Grading is not supported on this system, where a hanging notebook cannot be stopped. "
                "Use Linux, macOS or WSL."
            )
        number("seconds", self.limits.seconds, low=0, open_low=True)
        number("memory", self.limits.memory, low=0, open_low=True)
        if self.jobs is not None:
            positive_int("jobs", self.jobs)

    @property
    def parameter_option(self) -> str:
        """The command-line option that enforces the exercise parameters, or ""."""
        return "--numbers" if self.numbers is not None else "--key" if self.key else ""

    def find_parameters(self, seed: str, lesson: str) -> Numbers | None:
        """Return a lesson's exercise parameters for the student with this seed, or None if none are enforced."""
        if self.numbers is not None:
            return select_parameters(self.numbers, lesson)
        return derive_parameters(self.key, seed, lesson) if self.key else None

    def is_selected(self, lesson: str) -> bool:
        """Return whether a lesson is being graded."""
        return not self.lessons or lesson in self.lessons
