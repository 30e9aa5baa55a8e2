"""The Makefile repairs the environment of a clone that was moved or copied, and rejects an older Python."""

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.skipif(os.name != "posix" or not shutil.which("make"), reason="Needs make and a POSIX shell.")

ROOT = Path(__file__).parents[2]
OLD_PYTHON = f"""#!/bin/sh
[ "$1" != --version ] || exec echo Python 3.14.8
[ "$1" != -I ] || shift
exec {shlex.quote(sys.executable)} -c "import sys; sys.version_info = (3, 14, 8); $2"
"""


def run(folder, *command):
    environment = {name: value for name, value in os.environ.items() if not name.startswith("MAKE")}
    return subprocess.check_output(command, cwd=folder, env=environment, text=True)


@pytest.fixture
def clone(tmp_path):
    clone = tmp_path / "clone"
    (clone / "minilayup").mkdir(parents=True)
    for name in ("Makefile", "pyproject.toml", "minilayup/__init__.py", "minilayup/_version.py"):
        shutil.copy2(ROOT / name, clone / name)
    return clone


@pytest.mark.parametrize(
    ("python", "arguments", "message"),
    [("old", ["PYTHON=./old"], "'./old' is not"), (".venv/bin/python", [], ".venv has Python 3.14.8. Delete")],
)
def test_older_python_is_rejected_before_anything_changes(clone, python, arguments, message):
    (clone / ".venv/bin").mkdir(parents=True)
    (clone / python).write_text(OLD_PYTHON)
    (clone / python).chmod(0o755)
    if not arguments:
        (clone / ".venv/.run").touch()  # The installation is complete.
    files = set(clone.rglob("*"))

    with pytest.raises(subprocess.CalledProcessError) as failure:
        run(clone, "make", "race", *arguments)
    assert "needs Python 3.15 or later" in failure.value.output
    assert message in failure.value.output
    assert set(clone.rglob("*")) == files


def test_moved_clone_installs_again_and_keeps_its_commands(clone, tmp_path):
    run(clone, sys.executable, "-m", "venv", "--without-pip", ".venv")
    (next(clone.glob(".venv/lib/*/site-packages")) / "editable.pth").write_text(str(clone))
    (clone / ".venv/bin/torchrun").write_text(f"#!{clone}/.venv/bin/python\nimport sys; print(sys.prefix)")
    (clone / ".venv/bin/torchrun").chmod(0o755)
    run(clone, "make", "--touch", "lab")
    assert "pip install" not in run(clone, "make", "--dry-run", "lab")

    copy = shutil.copytree(clone, tmp_path / "copy", symlinks=True)
    assert "pip install" in run(copy, "make", "--dry-run", "lab")
    for name in ("this year's course", "moved again"):
        clone = clone.rename(tmp_path / name)
        assert "pip install" in run(clone, "make", "--dry-run", "lab")
        run(clone, "make", "relocate")
        assert run(clone, ".venv/bin/torchrun").strip() == str(clone / ".venv")
    assert str(clone) in (clone / ".venv/bin/activate").read_text()
