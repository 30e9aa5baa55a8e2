"""Execution of the handout's tests on one submitted copy of the project's package.

Each part runs in a workspace of its own, so a limit that it reaches costs no other part. The tests have short time
limits, which a classmate's code could use up. After a timeout, a part's failed tests therefore run again, alone.

The student's files are copied over the handout's package, so submitted tests and pytest settings have no effect. If a
submission has several copies of the package, the best one counts.
"""

import json
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from threading import Event, Lock, Semaphore

from ..bundled import list_project_files, shipped_notebooks
from ..exercise import CHECK_FAILED_HINT, EXPECTED_NO_ERROR, TIMEOUT_HINT, Verdict
from .conditions import INSTALL, LIMITS, OUT_OF_MEMORY, USE_IDLE_MACHINE, find_condition
from .judge import MAX_FILE_BYTES, MAX_TEXT_LENGTH, SetupFailed, Stopped
from .packages import Package
from .project import PACKAGE, PROJECT, Part, list_parts
from .records import OPEN_NOTE, GradedNotebook
from .text import drop_repeats, to_printable
from .watchdog import Watchdog
from .workspace import Limits, Workspace, create_workspace

SCRIPT = Path(__file__).with_name("in_pytest.py")
TERMINATED = "the code terminated the tests"

# The texts of the project's tests/ranks.py, of the race's faulthandler and of gloo.
VERDICT = re.compile(r"✘ Not yet\.\n  expected: (.*?)\n  yours:    (.*?)\n  hint:     (.*)", re.DOTALL)
NOT_ATTEMPTED = "Failed: – Not attempted"
TIMEOUT = r"no end after \d+ seconds|none arrived|Timeout \(.*\)|[Tt]imed out.*"

MISSING_RESOURCE = (
    r"(?:\[Errno -?\d+\]|(?:OS|URL|FileNotFound)Error: |Error downloading|(?:with|No) CUDA|no NVIDIA"
    r"|Parent directory |CalledProcessError: .*pip).*"  # From torch.save and pip.
)

# A project has no saved outputs that would show which failures the student has seen, so the error must tell.
PROJECT_CONDITIONS = {
    TIMEOUT: USE_IDLE_MACHINE,
    f"{TERMINATED}|crashed with exit code -9": OUT_OF_MEMORY,
    # The student has run the same tests, so a name that is missing from PyTorch or from the package is a mistake.
    r"ModuleNotFoundError: No module named '(?!(?:minilayup|mylayup|torch)\b).*": INSTALL,
    **LIMITS,
    "MemoryError|can't allocate memory": OUT_OF_MEMORY,
    rf".*(?=\n.*(?:{re.escape(TIMEOUT_HINT)}|{re.escape(CHECK_FAILED_HINT)}))": USE_IDLE_MACHINE,
    MISSING_RESOURCE: "A submission has no network, no GPU and only its own files, and needs free disk space",
}


class ProjectJudge:
    """A judge of packages that several threads share.

    Args:
        limits: The limits on each part.
        num_threads: The number of threads.
        stop: An event that cancels grading. Once it is set, `Stopped` is raised.
    """

    def __init__(self, limits: Limits, num_threads: int, stop: Event) -> None:
        self._limits = limits
        self._num_threads = num_threads
        self._stop = stop
        self._slots = Semaphore(num_threads)
        self._queue = Lock()

    def judge(self, package: Package) -> GradedNotebook:
        """Run all tests on a package.

        Raises:
            SetupFailed: If the tests cannot start, before any of the student's code is involved.
        """
        verdicts: dict[str, Verdict] = {}
        notes = []
        in_doubt = []
        for part in list_parts():
            with self._occupy(num_slots=1):
                results = self._run(package, part, part.tests)
            failed = {id: verdict.yours for id, verdict in results.items() if not verdict.passed}
            if self._num_threads > 1 and re.search(f"{TIMEOUT}|its time limit", "\n".join(failed.values())):
                with self._occupy(self._num_threads):
                    results |= self._run(package, part, failed)
            verdicts |= results
            doubts = {id: find_condition(verdict.yours, PROJECT_CONDITIONS) for id, verdict in results.items()}
            notes += [f"{OPEN_NOTE}{part.title}: {doubt}" for doubt in drop_repeats(doubts.values()) if doubt]
            in_doubt += [id for id, doubt in doubts.items() if doubt]
        return GradedNotebook(PROJECT, to_printable(package.name), verdicts, notes, in_doubt=in_doubt)

    @contextmanager
    def _occupy(self, num_slots: int) -> Iterator[None]:
        """Wait for a number of slots and hold them. A thread that holds all of them runs alone."""
        with self._queue:  # Two threads that each held some of their slots would wait for each other.
            for _ in range(num_slots):
                self._slots.acquire()
        try:
            yield
        finally:
            self._slots.release(num_slots)

    def _run(self, package: Package, part: Part, ids: Iterable[str]) -> dict[str, Verdict]:
        """Run some tests of a part in a new workspace."""
        names = {id: part.tests[id] for id in ids}
        with create_workspace(self._limits.is_confined) as workspace:
            files = {Path(name): shipped_notebooks() / name for name in list_project_files()}
            files |= {Path(PROJECT, PACKAGE, path): file for path, file in package.files.items()}
            for path, file in files.items():
                (workspace.work / path.parent).mkdir(parents=True, exist_ok=True)
                file.copy(workspace.work / path)
            errors, failure = self._run_pytest(workspace, [f"tests/{part.file}::{name}" for name in names.values()])
        unfinished = Verdict(False, "a test that finishes", failure or TERMINATED, "The test did not finish.")
        return {id: _parse_verdict(errors[name]) if name in errors else unfinished for id, name in names.items()}

    def _run_pytest(self, workspace: Workspace, tests: Iterable[str]) -> tuple[Mapping[str, str], str]:
        """Return the error of each finished test by name, and the limit that stopped the others, or ""."""
        # The instructor's plugins and settings must not change a score.
        environment = {name: value for name, value in workspace.environment.items() if not name.startswith("PYTEST_")}
        with ExitStack() as stack:
            results = stack.enter_context(tempfile.TemporaryFile())
            log = stack.enter_context(tempfile.TemporaryFile())
            self._check_stop()
            with Watchdog(workspace, self._limits.memory, self._limits.seconds) as watchdog:
                subprocess.run(
                    [*workspace.prefix, sys.executable, "-P", SCRIPT, str(results.fileno()), *tests],
                    cwd=workspace.work / PROJECT,
                    env=environment | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    pass_fds=[results.fileno()],
                    start_new_session=True,  # Unconfined code may signal its process group.
                )
            self._check_stop()  # Canceling kills the tests, which must not count against the student.

            results.seek(0)
            lines = results.read(MAX_FILE_BYTES).split(b"\n")[:-1]  # A limit may have cut the last line short.
            if not lines and not watchdog.failure:
                log.seek(0)
                output = " ".join(log.read().decode(errors="replace").split())
                raise SetupFailed(f"the project's tests did not start: {output[-MAX_TEXT_LENGTH:]}")
        return dict(map(json.loads, lines[1:])), watchdog.failure

    def _check_stop(self) -> None:
        if self._stop.is_set():
            raise Stopped


def _parse_verdict(error: str) -> Verdict:
    if not error:
        return Verdict(True, "a test that passes", "it passed")
    if match := VERDICT.search(error):
        expected, yours, hint = (text[:MAX_TEXT_LENGTH] for text in match.groups())
        return Verdict(False, expected, yours, hint)
    return Verdict(False, EXPECTED_NO_ERROR, error[:MAX_TEXT_LENGTH], tried=not error.startswith(NOT_ATTEMPTED))
