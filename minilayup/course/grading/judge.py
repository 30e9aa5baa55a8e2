"""One notebook that was handed in: run as its student has run it, and judged by the lesson's own checks.

The notebook runs from top to bottom in a kernel of its own, after the lesson's set-up.  Where that is not enough, it is
begun anew: without a cell that has ended the kernel, and after all of the lesson's own cells if one of their names was
missing, since students delete cells that have run.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from threading import Event

from ..bundled import notebook
from ..exercise import Verdict
from ..lesson import Lesson, Numbers
from ..notebook import begins, code
from .kernel import Gone, Kernel, kernel
from .sandbox import Sandbox, sandbox

OWN = 120.0  # seconds for each of the lesson's own cells
CHECK = 120.0  # seconds for each check
INSIDE = f"__import__('{__package__}.in_kernel', fromlist=[''])"  # binds no name of the student's


class Stopped(Exception):
    """The grader was asked to stop."""


@dataclass
class Judgement:
    """What the checks say of a notebook's answers, and notes on what went wrong on the way to them."""

    verdicts: dict[str, Verdict]
    notes: list[str] = field(default_factory=list)


def judge(
    lesson: str,
    cells: Sequence[str],
    beside: Path | None = None,
    seconds: float = OWN,
    numbers: Numbers | None = None,
    stop: Event | None = None,
) -> Judgement:
    """Run a notebook and judge its answers.

    Args:
        cells: the texts of its code cells, in their order.
        beside: folder with files that they may read.
        seconds: for each cell that the student has written or changed.
        numbers: that the exercises asked with; default those in the notebook's set-up.
        stop: when it is set, `Stopped` is raised instead of going on.
    """
    return _Attempts(lesson, list(cells), seconds, numbers, stop or Event()).judge(beside)


class _Attempts:
    """Begins a notebook anew until it comes to its end."""

    def __init__(self, lesson: str, cells: list[str], seconds: float, numbers: Numbers | None, stop: Event) -> None:
        own = [(id, text) for id, text in code(notebook(lesson)) if not id.startswith(("stub", "check"))]
        self.lesson, self.cells, self.seconds, self.numbers, self.stop = lesson, cells, seconds, numbers, stop
        self.first, self.others = [own[0][1]], [text for _, text in own[1:]]
        self.said = {id: exercise.grade(...) for id, exercise in Lesson(lesson).exercises.items()}
        self.left = list(self.said)  # exercises that are not judged yet
        self.lost: list[str] = []  # notes on cells that are left out

    def judge(self, beside: Path | None) -> Judgement:
        while True:  # each time with a cell or an exercise less, or once with the lesson's other cells
            with sandbox(beside) as place, kernel(place) as running:
                running.run(f"{INSIDE}.begin({self.lesson!r}, {str(place.folder)!r}, {self.numbers!r})", OWN)
                notes = self._run(running)
                if notes is not None and self._judge(running, place):
                    return Judgement(self.said, self.lost + notes)

    def _run(self, running: Kernel) -> list[str] | None:
        """Run all cells: notes on those that failed; None if all has to begin anew."""
        notes, handed_out = [], {text.strip() for text in self.first + self.others}
        for text in self.first:
            running.run(text, OWN)
        for cell in list(self.cells):
            if self.stop.is_set():
                raise Stopped
            try:
                error = running.run(cell, OWN if cell.strip() in handed_out else self.seconds)
            except Gone as gone:
                if self.stop.is_set():
                    raise Stopped from None
                self.cells.remove(cell)
                self.lost.append(f"{_name(cell)}: {gone}; all else was graded without it")
                return None
            missing = re.match(r"NameError: name '(\w+)'", error)
            if missing and self.others and re.search(rf"\b{missing[1]}\b", "\n".join(self.others)):
                self.first, self.others = self.first + self.others, []
                return None
            if error:
                notes.append(f"{_name(cell)} ended with {error}")
        other_numbers = running.run(f"{INSIDE}.compare()", OWN)
        return notes + [other_numbers.removeprefix("ValueError: ")] * bool(other_numbers)

    def _judge(self, running: Kernel, place: Sandbox) -> bool:
        """Judge the answers that are left; False if one of them has ended the kernel."""
        for id in list(self.left):
            self.left.remove(id)
            try:
                error = running.run(f"{INSIDE}.judge({id!r})", CHECK)
            except Gone as gone:
                error = str(gone)
            report = place.folder / f"{id}.json"
            if report.exists():
                self.said[id] = Verdict(**json.loads(report.read_text("utf-8")))
            else:
                self.said[id] = Verdict(False, "an answer that can be judged", error, "Does your function end?")
            if running.gone:
                return False
        return True


def _name(cell: str) -> str:
    return f"the cell that begins with “{begins(cell)[:80]}”"
