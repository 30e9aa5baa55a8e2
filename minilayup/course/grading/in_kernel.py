"""What runs inside a student's kernel: it notes each answer as it comes, and in the end judges the last ones.

An answer is what stands in its variable after a cell; where nothing ever stood there, what was typed into ``check``.
So it does not matter that the untouched stub stands below the answer once more, or which cells were moved.
"""

from __future__ import annotations

import io
import json
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Any

from IPython.core.getipython import get_ipython

from ..exercise import untouched
from ..lesson import Lesson, Numbers
from .records import OTHER_NUMBERS


class Nowhere(io.TextIOBase):
    """Takes a million lines at once.  IPython would keep each, by a `write` of its own in this one's place."""

    write = property(lambda self: len, lambda self, value: None)


def _shell() -> Any:
    return get_ipython()


class Answers:
    """The answers of one lesson, as they are found in the kernel.

    Args:
        lesson: with the numbers that the instructor has asked with, if that is ``sure``; else the notebook's count.
    """

    def __init__(self, lesson: Lesson, folder: Path, sure: bool) -> None:
        self.lesson, self.folder, self.sure = lesson, folder, sure
        self.given: dict[str, Any] = {}
        self.typed: dict[str, Any] = {}  # into check
        self.shell = _shell()
        self.shell.run_line_magic("xmode", "Minimal")  # to lay a traceback out takes long, and nobody reads it
        self.shell.events.register("post_run_cell", self.look)
        Lesson.check = self.note  # type: ignore  # judging takes time, and happens once
        sys.stdout = sys.stderr = Nowhere()
        self.shell.ask_exit = lambda: None  # after exit() a student begins a new kernel and goes on

    def look(self, result: object = None) -> None:
        """Note the answers that stand in their variables."""
        for id in self.lesson.exercises:
            answer = self.shell.user_ns.get(f"answer_{id.replace('.', '_')}", ...)
            if not untouched(answer):
                self.given[id] = answer

    def note(self, id: str, answer: Any) -> None:
        """Stands in for `Lesson.check`."""
        if not untouched(answer):
            self.typed[id] = answer

    def compare(self) -> None:
        """Take the numbers that the notebook's set-up asks with, or, if the instructor's are sure, compare them.

        Raises: `ValueError` if they are others.
        """
        opened = [one for one in self.shell.user_ns.values() if isinstance(one, Lesson)]
        theirs = next((one for one in reversed(opened) if one.number == self.lesson.number), self.lesson)
        if not self.sure:
            self.lesson = theirs
        elif any(theirs.exercises[id].asks != one.asks for id, one in self.lesson.exercises.items()):
            raise ValueError(f"lesson {theirs.number} {OTHER_NUMBERS} than this student was given")

    def judge(self, id: str) -> None:
        """Write what the check says of an exercise's answer."""
        verdict = self.lesson.exercises[id].grade(self.given.get(id, self.typed.get(id, ...)))
        (self.folder / f"{id}.json").write_text(json.dumps(asdict(verdict)), encoding="utf-8")


def begin(lesson: str, folder: str, numbers: Numbers | None) -> None:
    """The first thing in the kernel: the shell keeps the `Answers`, beside the student's names."""
    _shell().answers = Answers(Lesson(lesson, numbers=numbers), Path(folder), sure=numbers is not None)


def compare() -> None:
    """What comes after the last cell; see `Answers.compare`."""
    _shell().answers.compare()


def judge(id: str) -> None:
    """The last thing in the kernel, for each exercise."""
    _shell().answers.judge(id)
