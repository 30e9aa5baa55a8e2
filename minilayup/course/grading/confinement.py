"""Confinement of a submission with bubblewrap, which runs a command in new Linux namespaces."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from ...errors import ArgumentError

# Only these parts of an installation prefix are visible, because a course can be in /usr/src or next to pyvenv.cfg.
PREFIX_PARTS = ("bin", "lib", "lib64", "pyvenv.cfg")
# The rest of /etc can hold secrets. PyTorch reads the processor's features from /sys.
SYSTEM_PATHS = ("/usr/share", "/etc/alternatives", "/etc/ld.so.cache", "/etc/hosts", "/sys/devices/system")
# The parent that Jupyter tells the kernel to watch is in another namespace, so bubblewrap watches it instead.
OPTIONS = "--unshare-all --cap-drop ALL --hostname localhost --new-session --die-with-parent --unsetenv JPY_PARENT_PID"


def confine(folder: Path, temporary: Path) -> list[str]:
    """Return the prefix for a command that sees only Python and this package, and has no network.

    Args:
        folder: The only folder that the command can write to.
        temporary: A subfolder of it that stands in for ``/tmp`` and ``/dev/shm``.
    """
    command: list[str | Path] = [shutil.which("bwrap") or "bwrap", *OPTIONS.split(), "--proc", "/proc", "--dev", "/dev"]
    command += ["--bind", temporary, "/tmp", "--bind", temporary, "/dev/shm"]
    link = Path(sys.executable)
    while link.is_symlink():  # The chain can lead through a private folder, such as ~/bin.
        command += ["--symlink", link.resolve(), os.path.normpath(link)]
        link = link.parent / link.readlink()
    for path in _list_visible_paths():
        command += ["--ro-bind-try", path, path]
    for script in Path(sys.prefix).glob("bin/*[Aa]ctivate*"):  # A common place to set MINILAYUP_KEY.
        command += ["--ro-bind", "/dev/null", script]
    command += ["--bind", folder, folder, "--remount-ro", "/dev", "--remount-ro", "/"]
    return list(map(str, command))


def _list_visible_paths() -> list[str | Path]:
    prefixes = {"/", "/usr", "/usr/local", sys.prefix, sys.base_prefix, os.path.realpath(sys.base_prefix)}
    package = Path(__file__).parents[2]
    data = package.with_name("data")  # In a checkout. An installed package contains its data.
    return [
        *SYSTEM_PATHS,
        *(Path(prefix, part) for prefix in sorted(prefixes) for part in PREFIX_PARTS),
        *(path for path in sys.path if path.endswith(("site-packages", "dist-packages"))),
        package,
        data / "results",
        *data.glob("*.npz"),
    ]


def check_confinement(prefix: list[str], environment: dict[str, str]) -> None:
    """Raise an `ArgumentError` unless a kernel can start behind the result of `confine`."""
    try:
        subprocess.run(
            [*prefix, sys.executable, "-c", "import ctypes, ipykernel"],
            env=environment,
            capture_output=True,
            text=True,
            check=True,
        )
    except (OSError, subprocess.CalledProcessError) as error:
        raise ArgumentError(
            f"Submissions cannot be confined here, so none was run ({str(getattr(error, 'stderr', error)).strip()}). "
            "The grader needs Linux with user namespaces (see docs/grading.md) and: sudo apt install bubblewrap. "
            "To grade without it, pass --unconfined. Student code can then use your files, your key and your network."
        ) from None
