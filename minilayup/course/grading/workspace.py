"""A temporary environment per graded notebook, removed together with the notebook's files, packages and processes."""

import os
import shutil
import site
import stat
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

from .confinement import confine
from .files import list_files

TAG_VARIABLE = "MINILAYUP_GRADES"  # The environment variable that identifies a workspace's processes.
MAX_TMPDIR_BYTES = 50  # Kernels and ranks create Unix sockets in the workspace, whose paths are limited to 104 bytes.
MAX_DISK_BYTES = 10**9
MAX_DISK_SHARE = 0.25  # Of the free space. The rest is for the other submissions and the grade book.


@dataclass(frozen=True)
class Limits:
    """The limits on a submission.

    Attributes:
        seconds: The time for each cell that a student wrote or changed. Other code has at least the default.
            Checks for deadlocks also have shorter limits, which this does not raise.
        memory: The gigabytes for all processes of a notebook. No lesson needs more than 1.2.
        is_confined: Whether the notebook is kept from other files, other processes and the network.
    """

    seconds: float = 120.0
    memory: float = 4.0
    is_confined: bool = True


DEFAULT_LIMITS = Limits()


@dataclass(frozen=True)
class Workspace:
    """The temporary folders and environment variables for grading one notebook.

    Attributes:
        folder: The root folder, which also holds the grader's files.
        work: The notebook's working directory, with copies of the files submitted with it.
        environment: The kernel's environment. It redirects the home folder, temporary files and pip into ``folder``.
        prefix: The start of a command that runs in the workspace.
        is_confined: Whether that command is kept from other files, other processes and the network.
        disk: The bytes that its processes may write. The system limits each file, and a `Watchdog` their sum.
            The limit is 1 GB, or a quarter of the free space in the temporary folder if that is less.
    """

    folder: Path
    work: Path
    environment: dict[str, str]
    prefix: list[str]
    is_confined: bool
    disk: int


def iter_processes(tag: str) -> Iterator[psutil.Process]:
    """Yield all processes started in a workspace, including those that moved to a new session. Some may repeat.

    Args:
        tag: A workspace's value of the environment variable ``MINILAYUP_GRADES``, or a prefix of it.
            `get_tag_prefix` selects all workspaces of this process.
    """
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if process.environ().get(TAG_VARIABLE, "").startswith(tag):
                yield from (process, *process.children(recursive=True))  # A child may have its own environment.


def kill_processes(tag: str) -> None:
    """Kill the processes that `iter_processes` yields."""
    for process in iter_processes(tag):
        with suppress(psutil.Error):
            process.kill()


def get_tag_prefix() -> str:
    """Return the prefix of the ``MINILAYUP_GRADES`` environment value in every `Workspace` of this process."""
    return f"{os.getpid()}-"


@contextmanager
def create_workspace(is_confined: bool) -> Iterator[Workspace]:
    """Create a `Workspace`. On exit, kill its processes and delete its files."""
    parent = os.path.realpath(tempfile.gettempdir())  # Jupyter passes the kernel a path without links.
    if len(os.fsencode(parent)) > MAX_TMPDIR_BYTES:
        parent = os.path.realpath("/tmp")
    with tempfile.TemporaryDirectory(prefix="graded-", dir=parent, ignore_cleanup_errors=True) as name:
        folder = Path(name)
        home = folder / "home"
        temporary = folder / "tmp"
        work = folder / "work"
        venv = folder / "packages"

        temporary.mkdir()
        shutil.copytree(matplotlib.get_cachedir(), home / "matplotlib")  # Rebuilding the font cache takes seconds.
        work.mkdir()

        python_path = [str(_create_venv(venv)), *filter(os.path.isabs, sys.path), str(Path(__file__).parents[3])]
        # Some builds of Python need LD_LIBRARY_PATH to start.
        inherited = os.environ.keys() & {"LD_LIBRARY_PATH"} if is_confined else os.environ.keys() - {"MINILAYUP_KEY"}
        environment = {
            "PATH": os.pathsep.join([os.path.dirname(sys.executable), os.defpath]),
            "USER": "student",  # PyTorch names a cache after the user, whom a confined process cannot look up.
            **{name: os.environ[name] for name in inherited},
            TAG_VARIABLE: f"{get_tag_prefix()}{uuid.uuid4().hex}",
            "HOME": str(home),
            "TMPDIR": str(temporary),
            "MPLCONFIGDIR": str(home / "matplotlib"),
            "PIP_PYTHON": str(venv / "bin" / "python"),  # pip installs into the venv, however it is invoked.
            "PYTHONPATH": os.pathsep.join(python_path),
            "MINILAYUP_FAST": "1",
            "OMP_NUM_THREADS": "1",  # Several notebooks run in parallel.
        }
        blocks = int(min(MAX_DISK_BYTES, MAX_DISK_SHARE * shutil.disk_usage(folder).free)) // 512  # ulimit's unit.
        prefix = ["/bin/sh", "-c", f'ulimit -f {blocks}; exec "$@"', "sh"]
        prefix += confine(folder, temporary) if is_confined else []
        try:
            yield Workspace(folder, work, environment, prefix, is_confined, disk=512 * blocks)
        finally:
            kill_processes(environment[TAG_VARIABLE])


def copy_files(source: Path, destination: Path) -> None:
    """Copy a student's files into a working directory. Links are left out, since they can lead to others' files."""
    for file in list_files(source):
        copy = destination / file.relative_to(source)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(file, copy)
        copy.chmod(file.stat().st_mode | stat.S_IWUSR)


def _create_venv(path: Path) -> Path:
    """Create a virtual environment on top of the grader's and return its site-packages folder.

    pip sees the grader's packages as installed, but cannot remove them because they are outside the new environment.
    """
    subprocess.run([sys.executable, "-I", "-m", "venv", "--without-pip", str(path)], check=True)
    site_packages = next(path.glob("lib/*/site-packages"))
    lines = [f"import site; site.addsitedir({folder!r})\n" for folder in site.getsitepackages()]
    (site_packages / "grader.pth").write_text("".join(lines), encoding="utf-8")
    return site_packages
