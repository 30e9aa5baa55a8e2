"""The part of the grader that runs inside a student's kernel, where it collects the answers.

An answer that passes a ``check`` call earns its point, whatever later cells do. Otherwise, it is checked after the last
cell. The answer is then the last value other than the stub that its variable held after a cell, or else the value
passed to ``check``, so moved cells or a leftover stub cost no points. It is also copied when it is assigned, so a later
experiment that modifies it in place costs none either. A partly filled answer counts only if there is no complete one.

Answers that are plain data, or that should be, are written to a file for the grader to check. The others are checked
here.
"""

import io
import json
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Any, cast

from IPython.core.getipython import get_ipython

from ..exercise import Verdict, is_untouched, to_builtin, to_plain
from ..lesson import Lesson, Numbers
from .failures import FailureTracker
from .plain_answers import dump_answer, is_plain
from .records import MISMATCH_NOTE
from .tables import write_atomically

ANSWERS_FILE = "{}.answers"  # For an exercise, one line for each answer to check.
VERDICT_FILE = "{}.json"
FAILURES_FILE = "{}.failures"  # For an exercise, the failures that its answer may depend on.
STATEMENTS_FILE = "failed.statements"  # One line for each statement that has failed.


class NullStream(io.TextIOBase):
    """A text stream that discards its input, so that a cell can print a million lines quickly."""

    # The setter ignores IPython's attempt to replace `write` with a version that stores every line.
    write = property(lambda self: len, lambda self, value: None)


class AnswerCollector:
    """A collector that hooks into IPython and records a student's answers after each cell.

    It attaches itself to the IPython shell as ``answers``, which is outside the student's namespace.

    Args:
        lesson: The number of the lesson whose exercises are graded.
        folder: The folder that receives the answers and verdicts.
        numbers: The exercise parameters. Those in the notebook have no effect.
    """

    def __init__(self, lesson: str, folder: str, numbers: Numbers) -> None:
        self.lesson = Lesson(lesson, numbers=numbers)
        self.folder = Path(folder)
        self.from_variables: dict[str, Any] = {}
        self.from_checks: dict[str, Any] = {}
        self.incomplete: dict[str, Any] = {}
        self.copies: dict[str, Any] = {}
        self.passed: set[str] = set()

        self.shell = cast(Any, get_ipython())
        self.shell.answers = self
        self.failures = FailureTracker(self.shell, self.on_failure)
        self.shell.run_line_magic("xmode", "Minimal")  # Full tracebacks are slow to format and are never shown.
        self.shell.display_formatter.format = lambda *arguments, **options: ({}, {})  # So are figures.
        self.shell.events.register("post_run_cell", self.on_cell_finished)
        Lesson.check = self.on_check  # type: ignore
        sys.stdout = NullStream()
        sys.stderr = sys.stdout
        self.shell.ask_exit = lambda: None  # After exit(), a student would restart the kernel and continue.

    def on_failure(self, statement: str, error: str) -> None:
        """Write the first line and the error of a statement that has failed."""
        self._append(STATEMENTS_FILE, json.dumps([statement, error]))

    def on_cell_finished(self, result: object = None) -> None:
        """Record the value of each ``answer_*`` variable that no longer holds its stub."""
        for id, exercise in self.lesson.exercises.items():
            answer = self.shell.user_ns.get(_name_variable(id), ...)
            if is_untouched(answer):
                self._record_incomplete(id, answer)
            elif answer is not self.from_variables.get(id):
                self.from_variables[id] = answer
                self.copies[id] = to_plain(answer) if exercise.is_plain else to_builtin(answer)

    def on_check(self, id: str, answer: Any) -> None:
        """Replace `Lesson.check`: record the answer and, until one has passed, check it."""
        if id not in self.lesson.exercises or id in self.passed:
            return
        if is_untouched(answer):
            self._record_incomplete(id, answer)
            return

        # The outcome is written at once, because the rest of the cell may exceed a limit, which kills the kernel.
        self.from_checks[id] = answer
        exercise = self.lesson.exercises[id]
        if exercise.is_plain or is_plain(answer):
            self._write_answer(id, answer)
        elif (verdict := exercise.grade(answer)).passed:
            self.passed.add(id)
            self._write_verdict(id, verdict)

    def _record_incomplete(self, id: str, answer: Any) -> None:
        """Keep a partly filled answer, so that the feedback can name its missing entries."""
        if self.lesson.exercises[id].grade(answer).tried:
            self.incomplete[id] = answer

    def on_notebook_finished(self) -> None:
        """Stop skipping statements, and raise a `ValueError` if the notebook's lesson has other exercise parameters."""
        self.failures.stop()
        opened = [value for value in self.shell.user_ns.values() if isinstance(value, Lesson)]
        own = next((lesson for lesson in reversed(opened) if lesson.number == self.lesson.number), self.lesson)
        if any(own.exercises[id].asks != exercise.asks for id, exercise in self.lesson.exercises.items()):
            raise ValueError(MISMATCH_NOTE.format(lesson=self.lesson.number))

    def submit(self, id: str) -> None:
        """Write the final answer to one exercise or its verdict, and the failures that it may depend on."""
        failures = self.failures.list_failures(_name_variable(id))
        write_atomically(self.folder / FAILURES_FILE.format(id), json.dumps(failures).encode())

        answer = (self.incomplete | self.from_checks | self.from_variables).get(id, ...)
        exercise = self.lesson.exercises[id]
        if exercise.is_plain or is_plain(answer):
            self._write_answer(id, self.copies.get(id, answer))
            self._write_answer(id, answer)
            return
        verdict = exercise.grade(answer)
        if not verdict.passed and id in self.copies and _is_modified(to_builtin(answer), self.copies[id]):
            verdict = max(verdict, exercise.grade(self.copies[id]), key=lambda verdict: verdict.passed)
        self._write_verdict(id, verdict)

    def _write_answer(self, id: str, answer: Any) -> None:
        self._append(ANSWERS_FILE.format(id), dump_answer(answer))

    def _append(self, name: str, line: str) -> None:
        with open(self.folder / name, "a", encoding="utf-8") as file:
            file.write(f"{line}\n")

    def _write_verdict(self, id: str, verdict: Verdict) -> None:
        write_atomically(self.folder / VERDICT_FILE.format(id), json.dumps(asdict(verdict)).encode())


def _name_variable(id: str) -> str:
    return f"answer_{id.replace('.', '_')}"


def _is_modified(answer: Any, copy: Any) -> bool:
    # Unlike ==, repr also works for containers of tensors.
    return answer is not copy and repr(answer) != repr(copy)
