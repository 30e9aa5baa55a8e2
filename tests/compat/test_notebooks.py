"""The notebooks of each release run on the current library.

notebooks/COMMIT.json holds their code cells. ``python tests/compat/test_notebooks.py COMMIT`` writes it, and also
minilayup/_compat/handout_cells_COMMIT.json, by which the grader recognizes that release's handouts.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest


def read_code_cells(text):
    return ["".join(cell["source"]) for cell in json.loads(text)["cells"] if cell["cell_type"] == "code"]


FOLDER = Path(__file__).with_name("notebooks")
CURRENT = [read_code_cells(path.read_bytes()) for path in FOLDER.parents[2].glob("notebooks/*.ipynb")]


def find_distinct_notebooks():
    """Return the cells of each released notebook once, except for the current ones, which tests/course runs."""
    notebooks = {}
    for path in sorted(FOLDER.glob("*.json")):
        for name, cells in json.loads(path.read_text(encoding="utf-8")).items():
            if cells not in [*CURRENT, *notebooks.values()]:
                notebooks[f"{path.stem}-{name}"] = cells
    return notebooks


NOTEBOOKS = find_distinct_notebooks()


def run_cells(name, folder):
    from IPython.core.interactiveshell import InteractiveShell

    os.chdir(folder)
    sys.path.insert(0, os.getcwd())  # As in a kernel, so that a notebook can import a file that it has written.
    shell = InteractiveShell.instance()
    shell.display_formatter.active_types = shell.display_formatter.format_types
    for cell in NOTEBOOKS[name]:
        shell.run_cell(cell).raise_error()


@pytest.mark.ci_cases("9e1a84e-09_*", "ce1e980-04_*", "1d36fb8-07_*", "bf91c5b-01_*", "62d90c3-03_*", "7840a4a-02_*")
@pytest.mark.slow
@pytest.mark.parametrize("name", NOTEBOOKS)
def test_released_notebook_runs(name, tmp_path):
    from forked import Forked

    environment = {"MINILAYUP_FAST": "1", "MPLBACKEND": "agg", "IPYTHONDIR": str(tmp_path)}
    process = Forked(__name__, [name, tmp_path], environment, entry="run_cells")
    try:
        output = "".join(process.communicate(timeout=280))
    finally:
        process.kill()
        process.wait()
    assert process.returncode == 0, output
    assert "Traceback" not in output


if __name__ == "__main__":
    commit = sys.argv[1]
    notebooks = {}
    handouts = {}
    for file in subprocess.check_output(["git", "ls-tree", "--name-only", commit, "notebooks/"], text=True).split():
        if file.endswith(".ipynb"):
            name = Path(file).stem
            text = subprocess.check_output(["git", "show", f"{commit}:{file}"])
            notebooks[name] = read_code_cells(text)
            if name[:2].isdigit():
                ids = [cell["id"] for cell in json.loads(text)["cells"] if cell["cell_type"] == "code"]
                handouts[name[:2]] = dict(zip(ids, notebooks[name]))
    (FOLDER / f"{commit}.json").write_text(json.dumps(notebooks, indent=1) + "\n", encoding="utf-8")
    handout_file = FOLDER.parents[2] / "minilayup" / "_compat" / f"handout_cells_{commit}.json"
    handout_file.write_text(json.dumps(handouts, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
