"""In a script and in a notebook, a dataset gives what it would give in a plain DataLoader."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

PROGRAM = Path(__file__).parent / "program"
HEADER = """
import multiprocessing, os, sys
import torch
import minilayup as lu
from torch.utils.data import DataLoader

origin = "top level"

def read(items):
    return torch.tensor([[origin == "top level", multiprocessing.parent_process().pid == os.getppid()]]).float()

def loss(model, batch):
    print("batch", *batch[0].int().tolist())
    return model(batch).mean()

def train(collate_fn=read, **options):
    loader = DataLoader(range(4), 4, num_workers=1, collate_fn=collate_fn, **options)
    lu.train(lu.Task(torch.nn.Linear(2, 1), loader, loader, loss), lu.SGD(), epochs=1, progress=False)
    return loader
"""


def run_script(folder, code, *command):
    (folder / "main.py").write_text(code)
    return subprocess.run([sys.executable, *(command or ["main.py"])], cwd=folder, capture_output=True, text=True)


@pytest.mark.parametrize("form", ["script", "notebook"])
def test_training_equals_a_plain_loop(form, tmp_path, forked_kernels, is_subset):
    """The subset of .ci/run trains with one engine in each form."""
    engines = ["threads", "processes"] if not is_subset else ["threads" if form == "script" else "processes"]
    (tmp_path / "engines.txt").write_text(" ".join(engines))
    shutil.copy(PROGRAM / "helpers.py", tmp_path)
    code = (PROGRAM / "main.py").read_text()
    if form == "script":
        process = run_script(tmp_path, code)
        assert process.returncode == 0, process.stderr
    else:
        nbclient, nbformat = map(pytest.importorskip, ["nbclient", "nbformat"])
        nbclient.execute(nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(code)]), cwd=tmp_path)

    report = json.loads((tmp_path / "report.json").read_text())
    plain = report["plain"]
    assert plain["persistent"] == plain["unchanged"]
    assert all(plain.get(name) != plain["unchanged"] for name in ("changed", "cached function", "lambda", "top level"))
    for engine in engines:
        assert report[engine] == plain
        assert report[f"draws on {engine}"] == {"distinct": 32, "also in the test set": 0}


@pytest.mark.ci_cases("spawn-*")
@pytest.mark.skipif(sys.platform != "linux", reason="Other systems do not fork safely.")
@pytest.mark.parametrize("method, expected", [("fork", "0 1"), ("forkserver", "1 0"), ("spawn", "1 1")])
def test_programs_start_method_applies(method, expected, tmp_path):
    code = f"""{HEADER}
if __name__ == "__main__":
    origin = "guard"
    multiprocessing.set_start_method("{method}")
    loss(abs, next(iter(train())))
"""
    process = run_script(tmp_path, code)
    assert process.returncode == 0, process.stderr
    assert set(process.stdout.splitlines()) == {f"batch {expected}"}


def test_top_level_runs_once_for_all_processes(tmp_path):
    process = run_script(tmp_path, f"{HEADER}\nprint(__name__)\nif __name__ == '__main__':\n    train(), train()")
    assert process.returncode == 0, process.stderr
    assert sorted(line for line in process.stdout.splitlines() if "main" in line) == ["__main__", "__mp_main__"]


@pytest.mark.ci_cases("unguarded")
@pytest.mark.parametrize(
    "code, cause",
    [
        ("train()", "The script starts training when it is imported"),
        ("if __name__ == '__main__':\n    def hidden(items): ...\n    train(hidden)", "hidden"),
        ("if __name__ != '__main__':\n    sys.exit(2)\ntrain()", "could not start"),
    ],
    ids=["unguarded", "defined under the guard", "exit"],
)
def test_script_that_cannot_be_imported_gets_an_error(code, cause, tmp_path):
    process = run_script(tmp_path, HEADER + code)
    [message] = [line for line in process.stderr.splitlines() if "DataError: The DataLoader's processes" in line]
    assert cause in message
    assert 'if __name__ == "__main__":' in message
    assert 'multiprocessing_context="fork"' in message
    assert (process.returncode, process.stdout) == (1, "")


@pytest.mark.skipif(sys.platform != "linux", reason="Other systems do not fork safely.")
def test_forking_needs_no_guard(tmp_path):
    process = run_script(tmp_path, HEADER + "train(multiprocessing_context='fork')")
    assert process.returncode == 0, process.stderr
    assert set(process.stdout.splitlines()) == {"batch 1 1"}


@pytest.mark.exhaustive
def test_code_in_a_packages_main_file_is_copied(tmp_path):
    (tmp_path / "package").mkdir()
    (tmp_path / "package" / "__main__.py").write_text(HEADER + "train()")
    process = run_script(tmp_path, "", "-m", "package")
    assert process.returncode == 0, process.stderr
