"""`make race` shows condensed installation progress, and pip's full output only on failure."""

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
def test_pip_output_is_shown_only_on_failure(status: int, tmp_path: Path) -> None:
    python = tmp_path / "bin" / "python"
    python.parent.mkdir()
    python.write_text(PYTHON.format(status=status))
    python.chmod(0o755)
    # An outer make would pass on flags that change the inner one's output.
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("MAKE", "MFLAGS"))}
    command = ["make", "race", f"VENV={tmp_path}"]
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=60)
    lines = done.stdout.splitlines()
    assert lines[0].startswith("Installing minilayup")
    assert "The first time takes minutes" in lines[0]
    assert lines[1:3] == [". torch (823.1 MB) ", "Unpacking the packages. This takes a minute or two."]
    if status == 0:
        assert lines[3:] == ["Loading PyTorch ...", "the race"]
        assert done.stderr == ""
        assert done.returncode == 0
    else:
        assert lines[3:5] == ["", "Collecting torch"]
        assert "WARNING: of pip" in lines
        assert lines[-1] == "The installation failed. See the pip output above."
        assert done.returncode != 0
        assert "the race" not in lines
