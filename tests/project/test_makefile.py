"""What `make race` says while it installs: what takes long, and pip's own words only if pip fails."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PYTHON = """#!/bin/sh
case "$*" in
  *"pip install"*)
    echo "Collecting torch"; echo "  Downloading https://a.b/torch-2.13.0-cp312-linux.whl (823.1 MB)"
    echo "  Downloading tqdm-4.66-any.whl (78 kB)"; echo "  Downloading numpy-2-linux.whl (16.8 MB)"
    echo "WARNING: of pip" >&2; echo "Installing collected packages: tqdm, numpy, torch"; exit {status} ;;
  *"minilayup race"*) echo "the race" ;;
esac
"""


@pytest.mark.skipif(shutil.which("make") is None, reason="needs make")
@pytest.mark.parametrize("status", [0, 1])
def test_pip_is_heard_only_if_it_fails(status: int, tmp_path: Path) -> None:
    python = tmp_path / "bin" / "python"
    python.parent.mkdir()
    python.write_text(PYTHON.format(status=status))
    python.chmod(0o755)
    # These tests may themselves be started by make, which would tell this one how to speak.
    alone = {name: value for name, value in os.environ.items() if not name.startswith(("MAKE", "MFLAGS"))}
    command = ["make", "race", f"VENV={tmp_path}"]
    done = subprocess.run(command, cwd=ROOT, env=alone, capture_output=True, text=True, timeout=60)
    lines = done.stdout.splitlines()
    assert lines[0].startswith("Installing minilayup") and "The first time takes minutes" in lines[0]
    assert lines[1:3] == [". torch (823.1 MB) ", "Unpacking all of it: a minute or two."]
    if status == 0:
        assert lines[3:] == ["Loading PyTorch ...", "the race"] and done.stderr == "" and done.returncode == 0
    else:
        assert lines[3:5] == ["", "Collecting torch"] and "WARNING: of pip" in lines
        assert lines[-1] == "The installation failed; pip says why above."
        assert done.returncode != 0 and "the race" not in lines
