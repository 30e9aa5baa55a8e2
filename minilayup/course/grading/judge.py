"""Execution and checking of one submitted notebook.

The notebook runs from top to bottom in a new kernel, after the lesson's setup cell. If a cell kills the kernel or
exceeds the memory limit, the notebook restarts without that cell. An answer that has passed once keeps its point.

The cells that train on the learner's hardware take time, so they are skipped at first. If an answer then lacks its
point, the notebook runs again with them. If a name is still undefined, it runs once more with the lesson's original
cells in front, because students often delete cells after running them.
"""

import json
import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from threading import Event

from ..bundled import notebook
from ..exercise import Verdict
from ..hosted import INSTALL_ID
from ..lesson import Numbers
from ..notebook import HARDWARE_PREFIX, WIDGET_ID, code_cells, first_line
from .editions import find_exercises, is_mentioned
from .kernel import Kernel, KernelDied, start_kernel
from .records import list_graded_exercises
from .workspace import DEFAULT_LIMITS, Limits, Workspace, copy_files, create_workspace

MAX_TEXT_LENGTH = 2_000  # Characters of a note or of a verdict's field, which can quote any amount of output.
MAX_VERDICT_BYTES = 10**8
IN_KERNEL = f"__import__('{__package__}.in_kernel', fromlist=[''])"  # Binds no name in the student's namespace.
COLLECTOR = f"{IN_KERNEL}.get_ipython().answers"
RESOLVE_PARAMETERS = f"{COLLECTOR}.resolve_parameters()"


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
    """

    verdicts: dict[str, Verdict]
    notes: list[str] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)


def judge(
    lesson: str,
    cells: Sequence[str],
    source_folder: Path | None = None,
    limits: Limits = DEFAULT_LIMITS,
    numbers: Numbers | None = None,
    stop: Event | None = None,
    ids: Sequence[str] = (),
) -> Judgment:
    """Run a notebook and check its answers.

    Args:
        lesson: The lesson number, such as "04".
        cells: The source of each code cell, in order.
        source_folder: A folder whose files are copied into the notebook's working directory.
        limits: The limits on the notebook.
        numbers: The assigned exercise parameters. Defaults to the values in the notebook's setup cell.
        stop: An event that cancels grading. Once it is set, `Stopped` is raised instead of running the next cell.
        ids: The ID of each code cell, unless an editor has dropped them.

    Raises:
        SetupFailed: If the lesson's own setup cell fails.
    """
    original = code_cells(notebook(lesson))
    runner = _NotebookRunner(lesson, cells, dict(original), source_folder, limits, numbers, stop or Event())

    hardware = {
        text.strip() for id, text in [*original, *zip(ids, cells)] if id.startswith((HARDWARE_PREFIX, WIDGET_ID))
    }
    shortened = [cell for cell in cells if cell.strip() not in hardware]
    judgment = runner.run(shortened)
    if judgment.missing and len(shortened) < len(cells):
        judgment = runner.run(cells)

    errors = judgment.notes + [judgment.verdicts[id].yours for id in judgment.missing]
    if judgment.missing and any("NameError" in error for error in errors):
        restored = [text for id, text in original if not id.startswith((INSTALL_ID, "stub", "check", "race-"))]
        judgment = runner.run([*restored, *cells])
    return judgment


class _NotebookRunner:
    """A runner that collects the verdicts on a notebook over several kernels. See `judge` for the arguments."""

    def __init__(
        self,
        lesson: str,
        cells: Sequence[str],
        original: dict[str, str],
        source_folder: Path | None,
        limits: Limits,
        numbers: Numbers | None,
        stop: Event,
    ) -> None:
        self.lesson = lesson
        self.setup = original["setup"]
        self.source_folder = source_folder
        self.limits = limits
        self.numbers = numbers
        self.stop = stop
        self.course_seconds = max(limits.seconds, DEFAULT_LIMITS.seconds)  # For code that the student did not write.

        unchanged = {text.strip() for text in original.values()}
        self.own_cells = {cell for cell in cells if cell.strip() not in unchanged}
        self.verdicts = {id: exercise.grade(...) for id, exercise in find_exercises(lesson, cells).items()}
        self.checks = {f"{COLLECTOR}.judge({id!r})": id for id in self.verdicts}

    def run(self, cells: Iterable[str]) -> Judgment:
        """Run the cells, and then check each answer that has not passed yet."""
        steps = [*cells, RESOLVE_PARAMETERS, *self.checks]
        skipped: list[str] = []
        while True:  # Each restart drops a step.
            with (
                create_workspace(self.limits.is_confined) as workspace,
                start_kernel(workspace, self.limits.memory) as kernel,
            ):
                self._set_up(kernel, workspace)
                notes: list[str] = []
                try:
                    for code in steps:
                        if error := self._run_step(kernel, workspace, code):
                            notes += self._report(code, "failed:", error)
                    break
                except KernelDied as reason:
                    steps.remove(code)
                    skipped += self._report(code, "was skipped because", str(reason))

        attempted = [id for id in self.verdicts if self.verdicts[id].tried or is_mentioned(id, self.own_cells)]
        graded = list_graded_exercises(self.lesson)
        missing = [id for id in attempted if id in graded and not self.verdicts[id].passed]
        return Judgment(dict(self.verdicts), [note[:MAX_TEXT_LENGTH] for note in skipped + notes], missing)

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
        """Run a cell or a check, collect the verdicts that it has written, and return its error."""
        if code in self.checks and self.verdicts[self.checks[code]].passed:
            return ""
        try:
            return kernel.run(code, self.limits.seconds if code in self.own_cells else self.course_seconds)
        finally:
            if self.stop.is_set():  # Canceling kills the kernel, which must not count against the student.
                raise Stopped
            for id, verdict in self.verdicts.items():
                file = workspace.folder / f"{id}.json"
                if not verdict.passed and file.exists():
                    self.verdicts[id] = _read_verdict(file)

    def _report(self, code: str, outcome: str, error: str) -> list[str]:
        """Return the notes on a step that has failed. For a check, the error becomes the verdict instead."""
        if id := self.checks.get(code):
            hint = "The check of your answer did not finish."
            verdict = Verdict(False, "an answer that can be checked", error[:MAX_TEXT_LENGTH], hint)
            if not self.verdicts[id].passed:  # It may have passed just before the limit.
                self.verdicts[id] = verdict
            return []
        if code == RESOLVE_PARAMETERS:
            return [error.removeprefix("ValueError: ")]
        return [f"the cell starting with “{first_line(code)[:80]}” {outcome} {error}"]


def _read_verdict(file: Path) -> Verdict:
    """Read a verdict from the student's kernel, enforcing the types and lengths that the reports rely on."""
    # The grader is not confined, so it must neither follow a link to another file nor wait on a pipe.
    with open(os.open(file, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), encoding="utf-8") as stream:
        fields = json.loads(stream.read(MAX_VERDICT_BYTES))
    expected, yours, hint = (str(fields[name])[:MAX_TEXT_LENGTH] for name in ("expected", "yours", "hint"))
    return Verdict(bool(fields["passed"]), expected, yours, hint, tried=bool(fields["tried"]))
