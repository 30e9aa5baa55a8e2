"""Execution and checking of one submitted notebook.

The notebook runs from top to bottom in a new kernel, after the lesson's setup cell. If a cell kills the kernel or
exhausts the notebook's memory, the notebook restarts without that cell. If a name from the original lesson is
undefined, it restarts with the original cells in front, because students often delete cells after running them.
The cells that train on the learner's hardware are skipped, because no answer should depend on them. If they differ from
the lesson's and a point is missing, the notebook runs again with them.

A failure that the student did not cause raises `EnvironmentFailed` instead of costing points. A timeout or a
killed kernel can have either cause, so `Judgment` reports it, and the caller decides.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from threading import Event

from ...runtime.checkpoint.file import DISK_FULL_ERRNOS
from ..bundled import notebook
from ..exercise import CHECK_FAILED_HINT, TIMEOUT_HINT, Verdict
from ..hosted import INSTALL_ID
from ..lesson import Numbers
from ..notebook import HARDWARE_PREFIX, WIDGET_ID, code_cells, first_line
from .editions import find_exercises, find_other_release
from .kernel import OUT_OF_MEMORY, CellError, Kernel, KernelDied, start_kernel
from .records import list_graded_exercises
from .sandbox import Sandbox, copy_files, create_sandbox

CELL_TIMEOUT = 120.0  # Seconds for each of the lesson's original cells.
CHECK_TIMEOUT = 120.0  # Seconds for each check.
MAX_TEXT_LENGTH = 2_000  # Characters of a note or of a verdict's field, which can quote any amount of output.
DISK_FULL = re.compile("|".join(rf"OSError: \[Errno {number}\]" for number in DISK_FULL_ERRNOS))
# Python's messages for a name that cannot be imported, a missing attribute of a module, and a missing module.
MISSING_NAME = re.compile(
    r"cannot import name '\w+' from 'minilayup[\w.]*'"
    r"|module 'minilayup[\w.]*' has no attribute '\w+'"
    r"|No module named 'minilayup\.[\w.]+'"
)
IN_KERNEL = f"__import__('{__package__}.in_kernel', fromlist=[''])"  # Binds no name in the student's namespace.


class Stopped(Exception):
    """An exception that aborts a notebook after grading has been canceled."""


class EnvironmentFailed(Exception):
    """An error raised when the grader's environment prevents a verdict, for example because the disk is full."""


class SetupFailed(EnvironmentFailed):
    """An error raised when the lesson's setup fails, before any of the student's code or files is involved."""


@dataclass
class Judgment:
    """The result of running and checking one notebook.

    Attributes:
        verdicts: The verdict for each exercise ID.
        notes: Problems that occurred while the notebook ran.
        is_cut_short: Whether a cell or a check reached a time limit or lost its process.
        is_starved: Whether the kernel got little CPU time in one of those.
    """

    verdicts: dict[str, Verdict]
    notes: list[str] = field(default_factory=list)
    is_cut_short: bool = False
    is_starved: bool = False

    def count_lost_points(self, lesson: str) -> int:
        """Return the number of the notebook's graded exercises that did not pass."""
        return sum(not self.verdicts[id].passed for id in list_graded_exercises(lesson) if id in self.verdicts)


def judge(
    lesson: str,
    cells: Sequence[str],
    source_folder: Path | None = None,
    seconds: float = CELL_TIMEOUT,
    numbers: Numbers | None = None,
    stop: Event | None = None,
    ids: Sequence[str] = (),
) -> Judgment:
    """Run a notebook and check its answers.

    Args:
        lesson: The lesson number, such as "04".
        cells: The source of each code cell, in order.
        source_folder: A folder whose files are copied into the notebook's working directory.
        seconds: Time limit for each cell that the student wrote or changed.
        numbers: The assigned exercise parameters. Defaults to the values in the notebook's setup cell.
        stop: An event that cancels grading. Once it is set, `Stopped` is raised instead of running the next cell.
        ids: The ID of each code cell, unless an editor has dropped them.

    Raises:
        EnvironmentFailed: If the lesson's setup or a check itself fails, the disk is full, or the notebook needs
            another release.
    """

    def run(selected: Iterable[str]) -> Judgment:
        return _NotebookRunner(lesson, list(selected), seconds, numbers, stop or Event()).run(source_folder)

    original = _select_hardware(code_cells(notebook(lesson)))
    skipped = {cell.strip() for cell in cells} & original | _select_hardware(zip(ids, cells))
    judgment = run(cell for cell in cells if cell.strip() not in skipped)
    if skipped and skipped != original and judgment.count_lost_points(lesson):
        judgment = min(run(cells), judgment, key=lambda each: each.count_lost_points(lesson))

    if judgment.count_lost_points(lesson):
        errors = [*judgment.notes, *(verdict.yours for verdict in judgment.verdicts.values())]
        _raise_if_other_release(cells, " ".join(errors))
    return judgment


def _select_hardware(cells: Iterable[tuple[str, str]]) -> set[str]:
    """Return the sources of those (ID, source) pairs that train on the learner's hardware."""
    return {text.strip() for id, text in cells if id.startswith((HARDWARE_PREFIX, WIDGET_ID))}


class _NotebookRunner:
    """A runner that restarts a notebook in new kernels until every exercise has a verdict."""

    def __init__(self, lesson: str, cells: list[str], seconds: float, numbers: Numbers | None, stop: Event) -> None:
        self.lesson = lesson
        self.cells = cells
        self.seconds = seconds
        self.numbers = numbers
        self.stop = stop

        handout = dict(code_cells(notebook(lesson)))
        excluded = (INSTALL_ID, HARDWARE_PREFIX, WIDGET_ID, "stub", "check", "race-")
        originals = [text for id, text in handout.items() if not id.startswith(excluded)]
        self.originals = {text.strip() for id, text in handout.items() if text in originals or id.startswith("check")}
        self.setup = originals[0]
        self.preamble: list[str] = []  # Runs between the setup and the student's cells.
        self.fallback = originals[1:]  # Joins the preamble if the student's cells need one of its names.

        self.verdicts = {id: exercise.grade(...) for id, exercise in find_exercises(lesson, cells).items()}
        self.unchecked = list(self.verdicts)
        self.skipped_notes: list[str] = []
        self.timeouts: list[bool] = []  # For each timeout or killed kernel, whether the kernel was starved.

    def run(self, source_folder: Path | None) -> Judgment:
        # The loop terminates because each restart drops a cell or an exercise, or uses up the fallback.
        while True:
            with create_sandbox() as sandbox, start_kernel(sandbox) as kernel:
                self._set_up(kernel, sandbox)
                if source_folder is not None:  # Only now, so that a submitted torch.py cannot break the setup.
                    copy_files(source_folder, sandbox.work)
                notes = self._run_cells(kernel)
                if notes is not None and self._check_answers(kernel, sandbox):
                    notes = [note[:MAX_TEXT_LENGTH] for note in self.skipped_notes + notes]
                    return Judgment(self.verdicts, notes, bool(self.timeouts), any(self.timeouts))

    def _set_up(self, kernel: Kernel, sandbox: Sandbox) -> None:
        """Install the answer collector and run the lesson's setup cell."""
        install = f"{IN_KERNEL}.install({self.lesson!r}, {str(sandbox.folder)!r}, {self.numbers!r})"
        try:
            error = kernel.run(install, CELL_TIMEOUT) or kernel.run(self.setup, CELL_TIMEOUT)
        except KernelDied as reason:
            error = CellError(None, str(reason))
        if error is not None:
            raise SetupFailed(f"the setup of lesson {self.lesson} failed: {error}")

    def _run(self, kernel: Kernel, code: str, seconds: float) -> CellError | None:
        """Call `Kernel.run`, and record a timeout or the death of the kernel."""
        try:
            error = kernel.run(code, seconds)
        except KernelDied:
            self.timeouts.append(kernel.meter.is_starved)
            raise
        if error is not None and error.exception is None:
            self.timeouts.append(kernel.meter.is_starved)
        return error

    def _run_cells(self, kernel: Kernel) -> list[str] | None:
        """Run all cells and return notes on those that failed, or None if the notebook must restart."""
        for text in self.preamble:
            _raise_if_disk_full(str(self._run(kernel, text, CELL_TIMEOUT)))

        notes = []
        for cell in list(self.cells):
            if self.stop.is_set():
                raise Stopped
            try:
                error = self._run(kernel, cell, CELL_TIMEOUT if cell.strip() in self.originals else self.seconds)
            except KernelDied:
                if self.stop.is_set():
                    raise Stopped from None
                self._skip_culprit(kernel, cell)
                return None

            if error is None:
                continue
            _raise_if_disk_full(str(error))
            if "course.open(" in cell:  # Without its setup cell, a handout does not run at all.
                _raise_if_other_release(self.cells, str(error))
            if self._is_name_in_fallback(error):
                self.preamble += self.fallback
                self.fallback = []
                return None
            notes.append(f"{_describe_cell(cell)} failed: {error}")

        error = kernel.run(f"{IN_KERNEL}.resolve_parameters()", CELL_TIMEOUT)
        if error is not None:
            notes.append(error.message if error.exception == "ValueError" else str(error))
        return notes

    def _skip_culprit(self, kernel: Kernel, code: str) -> bool:
        """Drop the cell that made the kernel die while it ran ``code``. Return False if that was an answer's check."""
        if kernel.failure == OUT_OF_MEMORY:  # An earlier cell may have left too little memory for a correct answer.
            code = max([code, *self.cells], key=kernel.growth.__getitem__)
        if code not in self.cells:
            return False
        self.cells.remove(code)
        self.skipped_notes.append(f"{_describe_cell(code)} was skipped because {kernel.failure}")
        return True

    def _is_name_in_fallback(self, error: CellError) -> bool:
        """Return whether an error is a NameError for a name that occurs in the lesson's remaining original cells."""
        # The Jupyter protocol carries the undefined name only as part of Python's message.
        match = re.match(r"name '(\w+)'", error.message)
        if error.exception != "NameError" or match is None:
            return False
        return any(re.search(rf"\b{match[1]}\b", cell) for cell in self.fallback)

    def _check_answers(self, kernel: Kernel, sandbox: Sandbox) -> bool:
        """Check the remaining answers, and return False as soon as one of them kills the kernel."""
        while self.unchecked:
            id = self.unchecked[0]
            code = f"{IN_KERNEL}.judge({id!r})"
            try:
                failure = str(self._run(kernel, code, CHECK_TIMEOUT) or "")
            except KernelDied:
                if self._skip_culprit(kernel, code):
                    return False
                failure = kernel.failure
            self.unchecked.remove(id)

            _raise_if_disk_full(failure)
            file = sandbox.folder / f"{id}.json"
            if file.exists():
                verdict = self.verdicts[id] = _read_verdict(file)
                _raise_if_disk_full(verdict.yours)
                if CHECK_FAILED_HINT in verdict.hint:
                    raise EnvironmentFailed(f"the check of exercise {id} could not run: {verdict.yours}")
                if TIMEOUT_HINT in verdict.hint:  # Some checks have shorter time limits of their own.
                    self.timeouts.append(kernel.meter.is_starved)
            else:
                self.verdicts[id] = Verdict(
                    passed=False,
                    expected="an answer that can be checked",
                    yours=failure[:MAX_TEXT_LENGTH],
                    hint="The check of your answer did not finish.",
                )
            if kernel.failure:
                return False
        return True


def _read_verdict(file: Path) -> Verdict:
    """Read a verdict from the student's kernel, enforcing the types and lengths that the reports rely on."""
    fields = json.loads(file.read_text("utf-8"))
    expected, yours, hint = (str(fields[name])[:MAX_TEXT_LENGTH] for name in ("expected", "yours", "hint"))
    return Verdict(bool(fields["passed"]), expected, yours, hint, tried=bool(fields["tried"]))


def _raise_if_disk_full(error: str) -> None:
    # The Jupyter protocol carries the error number only as part of Python's message.
    if DISK_FULL.match(error):
        raise EnvironmentFailed(f"the notebook could not write a file: {error[:MAX_TEXT_LENGTH]}")


def _raise_if_other_release(cells: Sequence[str], errors: str) -> None:
    """Raise `EnvironmentFailed` if a notebook that may be from another release needs a name that this one lacks."""
    if (missing := MISSING_NAME.search(errors)) and (release := find_other_release(cells)):
        raise EnvironmentFailed(
            f"the notebook may be from another release, and does not run on this one: {missing[0][:MAX_TEXT_LENGTH]}. "
            f"Grade it with minilayup {release}"
        )


def _describe_cell(cell: str) -> str:
    return f"the cell starting with “{first_line(cell)[:80]}”"
