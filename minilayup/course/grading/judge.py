"""Execution and checking of one submitted notebook.

The notebook runs from top to bottom in a new kernel, after the lesson's setup cell. A statement that fails is skipped
(see ``failures.py``). If a cell kills the kernel or exceeds the limit on memory or files, the notebook restarts without
that cell. An answer that has passed once keeps its point.

The cells that train on the learner's hardware take time, so they are skipped at first. If an answer then lacks its
point or a name is undefined, the notebook runs again with them. If both are still the case, it runs once more with the
lesson's original cells in front, because students often delete cells after running them.
"""

import json
import os
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from threading import Event
from typing import Any

from ..bundled import notebook
from ..exercise import Verdict
from ..hosted import INSTALL_ID
from ..lesson import Numbers
from ..notebook import HARDWARE_PREFIX, WIDGET_ID, code_cells, first_line
from .checker import Checker, CheckStopped
from .editions import find_exercises, is_mentioned
from .in_kernel import ANSWERS_FILE, FAILURES_FILE, STATEMENTS_FILE, VERDICT_FILE
from .kernel import Kernel, KernelDied, start_kernel
from .parameters import pass_parameters
from .plain_answers import dump_answer
from .records import list_graded_exercises
from .workspace import DEFAULT_LIMITS, Limits, Workspace, copy_files, create_workspace

MAX_TEXT_LENGTH = 2_000  # Characters of a note or of a verdict's field, which can quote any amount of output.
MAX_FILE_BYTES = 10**8
MAX_FAILURES = 10  # For one cell or exercise.
UNFINISHED_HINT = "The check of your answer did not finish."
IN_KERNEL = f"__import__('{__package__}.in_kernel', fromlist=[''])"  # Binds no name in the student's namespace.
COLLECTOR = f"{IN_KERNEL}.get_ipython().answers"
FINISH = f"{COLLECTOR}.on_notebook_finished()"


class Stopped(Exception):
    """An exception that aborts a notebook after grading has been canceled."""


class SetupFailed(Exception):
    """An error raised when the lesson's setup fails, before any of the student's code or files is involved."""


@dataclass
class Judgment:
    """The result of running and checking one notebook.

    Attributes:
        verdicts: The verdict for each exercise ID.
        notes: Problems that occurred while the notebook ran.
        missing: The IDs of the graded exercises that the student has worked on, but that did not pass.
        failures: For each of those, the errors of the failed statements that its answer may depend on.
    """

    verdicts: dict[str, Verdict]
    notes: list[str] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)
    failures: dict[str, list[str]] = field(default_factory=dict)


def judge(
    lesson: str,
    cells: Sequence[str],
    source_folder: Path | None = None,
    limits: Limits = DEFAULT_LIMITS,
    numbers: Numbers | None = None,
    stop: Event | None = None,
    ids: Sequence[str] = (),
    checker: Checker | None = None,
) -> Judgment:
    """Run a notebook and check its answers.

    Args:
        lesson: The lesson number, such as "04".
        cells: The source of each code cell, in order.
        source_folder: A folder whose files are copied into the notebook's working directory.
        limits: The limits on the notebook.
        numbers: The assigned exercise parameters. Those that it omits have their default values.
        stop: An event that cancels grading. Once it is set, `Stopped` is raised instead of running the next cell.
        ids: The ID of each code cell, unless an editor has dropped them.
        checker: The checker of the answers that are plain data. Defaults to a new one.

    Raises:
        SetupFailed: If the lesson's own setup cell fails.
    """
    if checker is None:
        with Checker() as checker:
            return judge(lesson, cells, source_folder, limits, numbers, stop, ids, checker)

    original = code_cells(notebook(lesson))
    runner = _NotebookRunner(
        lesson, cells, dict(original), source_folder, limits, numbers or {}, stop or Event(), checker
    )

    hardware = {
        text.strip() for id, text in [*original, *zip(ids, cells)] if id.startswith((HARDWARE_PREFIX, WIDGET_ID))
    }
    shortened = [cell for cell in cells if cell.strip() not in hardware]
    judgment = runner.run(shortened)
    if len(shortened) < len(cells) and (judgment.missing or _has_undefined_name(judgment)):
        judgment = runner.run(cells)

    if judgment.missing and _has_undefined_name(judgment):
        omitted = (INSTALL_ID, "stub", "check", "race-")
        restored = [text for id, text in original if id != "setup" and not id.startswith(omitted)]
        judgment = runner.run([*restored, *cells])
    return judgment


def _has_undefined_name(judgment: Judgment) -> bool:
    errors = judgment.notes + [judgment.verdicts[id].yours for id in judgment.missing]
    return any("NameError" in error for error in errors)


class _NotebookRunner:
    """A runner that collects the verdicts on a notebook over several kernels. See `judge` for the arguments."""

    def __init__(
        self,
        lesson: str,
        cells: Sequence[str],
        original: dict[str, str],
        source_folder: Path | None,
        limits: Limits,
        numbers: Numbers,
        stop: Event,
        checker: Checker,
    ) -> None:
        self.lesson = lesson
        self.setup = f"{pass_parameters(original['setup'], lesson, numbers)}\n{COLLECTOR}.failures.start()"
        self.source_folder = source_folder
        self.limits = limits
        self.numbers = numbers
        self.stop = stop
        self.checker = checker
        self.course_seconds = max(limits.seconds, DEFAULT_LIMITS.seconds)  # For code that the student did not write.

        unchanged = {text.strip() for text in original.values()}
        self.own_cells = {cell for cell in cells if cell.strip() not in unchanged}
        self.exercises = find_exercises(lesson, cells)
        self.verdicts = {id: exercise.grade(...) for id, exercise in self.exercises.items()}
        self.checks = {f"{COLLECTOR}.submit({id!r})": id for id in self.verdicts}
        self.plain_verdicts: dict[str, dict[str, Verdict]] = {  # By exercise and answer, so that none is checked twice.
            id: {dump_answer(...): verdict} for id, verdict in self.verdicts.items()
        }
        self.failures: dict[str, list[str]] = {}

    def run(self, cells: Iterable[str]) -> Judgment:
        """Run the cells, and then check each answer that has not passed yet."""
        steps = [*cells, FINISH, *self.checks]
        skipped: list[str] = []
        while True:  # Each restart drops a step.
            with (
                create_workspace(self.limits.is_confined) as workspace,
                start_kernel(workspace, self.limits.memory) as kernel,
            ):
                self._set_up(kernel, workspace)
                notes: list[str] = []
                aborts: list[str] = []  # The errors that have ended a cell, whose remainder any answer may depend on.
                try:
                    for code in steps:
                        error = self._run_step(kernel, workspace, code)
                        for failure in _take_failed_statements(workspace.folder, code):
                            notes += self._report(code, "failed:", failure)
                        if error:
                            notes += self._report(code, "failed:", error)
                            if code in self.own_cells:
                                aborts.append(error[:MAX_TEXT_LENGTH])
                    break
                except KernelDied as reason:
                    steps.remove(code)
                    skipped += self._report(code, "was skipped because", str(reason))

        attempted = [id for id in self.verdicts if self.verdicts[id].tried or is_mentioned(id, self.own_cells)]
        graded = list_graded_exercises(self.lesson)
        missing = [id for id in attempted if id in graded and not self.verdicts[id].passed]
        failures = {id: self.failures.get(id, []) + aborts for id in missing}
        return Judgment(dict(self.verdicts), [note[:MAX_TEXT_LENGTH] for note in skipped + notes], missing, failures)

    def _set_up(self, kernel: Kernel, workspace: Workspace) -> None:
        """Install the answer collector, run the lesson's setup cell and add the student's files."""
        # The semicolon keeps IPython from storing the collector in the student's namespace.
        install = f"{IN_KERNEL}.AnswerCollector({self.lesson!r}, {str(workspace.folder)!r}, {self.numbers!r});"
        try:
            error = kernel.run(install, self.course_seconds) or kernel.run(self.setup, self.course_seconds)
        except KernelDied as reason:
            error = str(reason)
        if error:
            raise SetupFailed(f"the setup of lesson {self.lesson} failed: {error}")
        if self.source_folder is not None:  # Only now, so that a submitted torch.py cannot break the setup.
            copy_files(self.source_folder, workspace.work)
            kernel.exclude_files()

    def _run_step(self, kernel: Kernel, workspace: Workspace, code: str) -> str:
        """Run a cell or a check, collect what it has written, and return its error."""
        if code in self.checks and self.verdicts[self.checks[code]].passed:
            return ""
        try:
            return kernel.run(code, self.limits.seconds if code in self.own_cells else self.course_seconds)
        finally:
            for id in self.verdicts:
                if not self.verdicts[id].passed and not self.stop.is_set():
                    self._collect(id, workspace.folder)
            if self.stop.is_set():  # Canceling kills the kernel, which must not count against the student.
                raise Stopped

    def _collect(self, id: str, folder: Path) -> None:
        """Update an exercise's verdict from the files that the kernel has written since the last call."""
        if text := _take_file(folder / FAILURES_FILE.format(id)):
            self.failures[id] = [str(error)[:MAX_TEXT_LENGTH] for error in json.loads(text)[:MAX_FAILURES]]
        if answers := _take_lines(folder / ANSWERS_FILE.format(id)):
            self.verdicts[id] = self._check_plain(id, answers)
        is_decided = self.exercises[id].is_plain or self.verdicts[id].passed
        if not is_decided and (text := _take_file(folder / VERDICT_FILE.format(id))):
            self.verdicts[id] = _to_verdict(json.loads(text))

    def _check_plain(self, id: str, answers: Sequence[str]) -> Verdict:
        """Return the verdict on an answer that passes, or else on the last one."""
        known = self.plain_verdicts[id]
        if new := [answer for answer in dict.fromkeys(answers) if answer not in known]:
            try:
                known |= self.checker.check(id, self.numbers, new, self.course_seconds, self.limits.memory, self.stop)
            except CheckStopped as reason:
                return _explain_unfinished(str(reason))
        passed = (known[answer] for answer in answers if answer in known and known[answer].passed)
        return _to_verdict(asdict(next(passed, None) or known[answers[-1]]))

    def _report(self, code: str, outcome: str, error: str) -> list[str]:
        """Return the notes on a step that has failed. For a check, the error becomes the verdict instead."""
        if id := self.checks.get(code):
            if not self.verdicts[id].passed:  # It may have passed just before the limit.
                self.verdicts[id] = _explain_unfinished(error)
            return []
        if code == FINISH:
            return [error.removeprefix("ValueError: ")]
        return [f"the cell starting with “{first_line(code)[:80]}” {outcome} {error}"]


def _explain_unfinished(error: str) -> Verdict:
    return Verdict(False, "an answer that can be checked", error[:MAX_TEXT_LENGTH], UNFINISHED_HINT)


def _take_failed_statements(folder: Path, cell: str) -> list[str]:
    """Describe the statements that have failed in a cell. Of those with the same error, only the first is listed."""
    descriptions: dict[str, str] = {}
    for statement, error in map(json.loads, _take_lines(folder / STATEMENTS_FILE)):
        descriptions.setdefault(error, error if statement == first_line(cell) else f"at “{statement[:80]}”, {error}")
    return list(descriptions.values())[:MAX_FAILURES]


def _take_lines(file: Path) -> list[str]:
    return _take_file(file).split("\n")[:-1]  # A kernel that was killed may have left an incomplete last line.


def _take_file(file: Path) -> str:
    """Read and delete a file that the student's kernel has written. Return "" if there is none."""
    if not file.exists():
        return ""
    # The grader is not confined, so it must neither follow a link to another file nor wait on a pipe.
    with open(os.open(file, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), encoding="utf-8") as stream:
        file.unlink()
        return stream.read(MAX_FILE_BYTES)


def _to_verdict(fields: dict[str, Any]) -> Verdict:
    """Build a verdict with the types and lengths that the reports rely on."""
    expected, yours, hint = (str(fields[name])[:MAX_TEXT_LENGTH] for name in ("expected", "yours", "hint"))
    return Verdict(bool(fields["passed"]), expected, yours, hint, tried=bool(fields["tried"]))
