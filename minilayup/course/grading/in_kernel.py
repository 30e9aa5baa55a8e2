"""The part of the grader that runs inside a student's kernel, where it collects and checks the answers.

An answer that passes a ``check`` call earns its point, whatever later cells do. Otherwise, it is checked after the last
cell. The answer is then the last value other than the stub that its variable held after a cell, or else the value
passed to ``check``, so moved cells or a leftover stub cost no points. It is also copied when it is assigned, so a later
experiment that modifies it in place costs none either. A partly filled answer counts only if there is no complete one.
"""

import io
import json
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Any, cast

from IPython.core.getipython import get_ipython

from ..exercise import Verdict, is_untouched, to_builtin
from ..lesson import Lesson, Numbers
from .records import MISMATCH_NOTE
from .tables import write_atomically


class NullStream(io.TextIOBase):
    """A text stream that discards its input, so that a cell can print a million lines quickly."""

    # The setter ignores IPython's attempt to replace `write` with a version that stores every line.
    write = property(lambda self: len, lambda self, value: None)


class AnswerCollector:
    """A collector that hooks into IPython and records a student's answers after each cell.

    It attaches itself to the IPython shell as ``answers``, which is outside the student's namespace.

    Args:
        lesson: The number of the lesson whose exercises are graded.
        folder: The folder that receives the verdicts.
        numbers: The exercise parameters that override those in the notebook, if any.
    """

    def __init__(self, lesson: str, folder: str, numbers: Numbers | None) -> None:
        self.lesson = Lesson(lesson, numbers=numbers)
        self.folder = Path(folder)
        self.enforce_parameters = numbers is not None
        self.from_variables: dict[str, Any] = {}
        self.from_checks: dict[str, Any] = {}
        self.incomplete: dict[str, Any] = {}
        self.copies: dict[str, Any] = {}
        self.passed: set[str] = set()

        self.shell = cast(Any, get_ipython())
        self.shell.answers = self
        self.shell.run_line_magic("xmode", "Minimal")  # Full tracebacks are slow to format and are never shown.
        self.shell.events.register("post_run_cell", self.on_cell_finished)
        Lesson.check = self.on_check  # type: ignore
        sys.stdout = NullStream()
        sys.stderr = sys.stdout
        self.shell.ask_exit = lambda: None  # After exit(), a student would restart the kernel and continue.

    def on_cell_finished(self, result: object = None) -> None:
        """Record the value of each ``answer_*`` variable that no longer holds its stub."""
        for id in self.lesson.exercises:
            answer = self.shell.user_ns.get(f"answer_{id.replace('.', '_')}", ...)
            if is_untouched(answer):
                self._record_incomplete(id, answer)
            elif answer is not self.from_variables.get(id):
                self.from_variables[id] = answer
                self.copies[id] = to_builtin(answer)

    def on_check(self, id: str, answer: Any) -> None:
        """Replace `Lesson.check`: record the answer and, until one has passed, check it."""
        if id not in self.lesson.exercises or id in self.passed:
            return
        if is_untouched(answer):
            self._record_incomplete(id, answer)
        else:
            self.from_checks[id] = answer
            lesson = self.lesson if self.enforce_parameters else self._find_notebook_lesson()
            verdict = lesson.exercises[id].grade(answer)
            if verdict.passed:
                self.passed.add(id)
                self._write(id, verdict)  # The rest of the cell may exceed a limit, which kills the kernel.

    def _record_incomplete(self, id: str, answer: Any) -> None:
        """Keep a partly filled answer, so that the feedback can name its missing entries."""
        if self.lesson.exercises[id].grade(answer).tried:
            self.incomplete[id] = answer

    def _find_notebook_lesson(self) -> Lesson:
        opened = [value for value in self.shell.user_ns.values() if isinstance(value, Lesson)]
        return next((lesson for lesson in reversed(opened) if lesson.number == self.lesson.number), self.lesson)

    def resolve_parameters(self) -> None:
        """Adopt the notebook's exercise parameters, or compare them with the instructor's if those are enforced.

        Raises:
            ValueError: If the notebook's parameters differ from the enforced ones.
        """
        in_notebook = self._find_notebook_lesson()
        if not self.enforce_parameters:
            self.lesson = in_notebook
        elif any(in_notebook.exercises[id].asks != exercise.asks for id, exercise in self.lesson.exercises.items()):
            raise ValueError(MISMATCH_NOTE.format(lesson=self.lesson.number))

    def judge(self, id: str) -> None:
        """Check the answer to one exercise and write the verdict. Call `resolve_parameters` first."""
        answer = (self.incomplete | self.from_checks | self.from_variables).get(id, ...)
        exercise = self.lesson.exercises[id]
        verdict = exercise.grade(answer)
        if not verdict.passed and id in self.copies and _is_modified(to_builtin(answer), self.copies[id]):
            verdict = max(verdict, exercise.grade(self.copies[id]), key=lambda verdict: verdict.passed)
        self._write(id, verdict)

    def _write(self, id: str, verdict: Verdict) -> None:
        write_atomically(self.folder / f"{id}.json", json.dumps(asdict(verdict)).encode())


def _is_modified(answer: Any, copy: Any) -> bool:
    # Unlike ==, repr also works for containers of tensors.
    return answer is not copy and repr(answer) != repr(copy)
