"""A place of its own for each notebook that is graded: what it installs, writes or leaves running ends with it.

This keeps students' work apart.  It does not keep anybody out of the machine: for that, grade in a container.
"""

from __future__ import annotations

import os
import shutil
import site
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import matplotlib
import psutil

MARK = "MINILAYUP_GRADES"  # in the environment of all that a notebook starts


@dataclass(frozen=True)
class Sandbox:
    """A folder that will be removed.

    Attributes:
        folder: for the grader's own files.
        work: where the notebook runs, with copies of what was handed in beside it.
        environment: of its kernel. Home, temporary files and installed packages lie in the folder.
    """

    folder: Path
    work: Path
    environment: dict[str, str]


def end(mark: str) -> None:
    """End every process that a notebook has started, also those that have left its session.

    Args:
        mark: of the sandbox, or the beginning of it: `mine` for all that this process grades.
    """
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if process.environ().get(MARK, "").startswith(mark):
                process.kill()


def mine() -> str:
    """What the marks of all sandboxes of this process begin with."""
    return f"{os.getpid()}-"


@contextmanager
def sandbox(beside: Path | None = None) -> Iterator[Sandbox]:
    """A `Sandbox`, removed in the end with all that was started in it.

    Args:
        beside: folder whose files the notebook may read; they are copied.
    """
    with tempfile.TemporaryDirectory(prefix="graded-", ignore_cleanup_errors=True) as name:
        folder = Path(name)
        home, temporary, work, packages = (folder / part for part in ("home", "tmp", "work", "packages"))
        temporary.mkdir()
        shutil.copytree(matplotlib.get_cachedir(), home / "matplotlib")  # to list all fonts anew takes seconds
        if beside is None:
            work.mkdir()
        else:
            shutil.copytree(beside, work, symlinks=True)
        environment = {
            **os.environ,
            MARK: f"{mine()}{uuid.uuid4().hex}",
            "HOME": str(home),
            "TMPDIR": str(temporary),
            "MPLCONFIGDIR": str(home / "matplotlib"),
            "PIP_PYTHON": str(packages / "bin" / "python"),  # whom pip installs for, whoever calls it
            "PYTHONPATH": os.pathsep.join([str(_installed(packages)), *filter(None, [os.environ.get("PYTHONPATH")])]),
            "MINILAYUP_FAST": "1",
            "OMP_NUM_THREADS": "1",  # several notebooks run at once
        }
        environment.pop("MINILAYUP_KEY", None)  # the instructor's secret
        place = Sandbox(folder, work, environment)
        try:
            yield place
        finally:
            end(environment[MARK])


def _installed(packages: Path) -> Path:
    """Where pip puts what a notebook installs: a virtual environment over the grader's own.

    pip takes the grader's packages for installed there, and cannot remove them, since they lie outside.
    """
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", str(packages)], check=True)
    folder = next(packages.glob("lib/*/site-packages"))
    lines = [f"import site; site.addsitedir({path!r})\n" for path in site.getsitepackages()]
    (folder / "grader.pth").write_text("".join(lines), encoding="utf-8")
    return folder
