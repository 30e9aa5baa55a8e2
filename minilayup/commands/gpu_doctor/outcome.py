"""What a GPU check returns or raises."""

from dataclasses import dataclass, field
from typing import Any, Literal

from ...trainer.results.result import Result

Status = Literal["passed", "measured", "failed", "skipped", "unfinished"]


@dataclass
class Outcome:
    """The result of one check.

    Attributes:
        status: "measured" is for numbers without a bound, and "unfinished" for a check that was interrupted.
        message: What was observed, or why the check was skipped.
        values: The numbers or facts behind the message.
        seconds: Duration of the check.
        log: The lines that the check's processes printed, including warnings and tracebacks.
    """

    status: Status
    message: str
    values: dict[str, Any] = field(default_factory=dict)
    seconds: float = 0.0
    log: list[str] = field(default_factory=list)


class WrongResult(Exception):
    """The error of a check that ran to its end, but computed something other than expected."""


def check_complete(result: Result) -> Result:
    """Return a run's result, or raise the failure that `train` survived in order to return a model."""
    if result.lost_workers:
        raise RuntimeError(f"Workers were lost: {result.lost_workers}")
    if result.unscored:
        raise RuntimeError(f"Evaluation failed: {result.unscored}")
    return result
