"""Exported notebooks on an imitation of a hosted JupyterLab: every package is preinstalled, except minilayup."""

import json
import os
import shutil
import subprocess
import sysconfig
import venv
from pathlib import Path

import pytest

from minilayup.course.grading.handout import export
from minilayup.course.origin import Origin

nbclient = pytest.importorskip("nbclient")
nbformat = pytest.importorskip("nbformat")

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
LIST_PACKAGES = """
from importlib.metadata import distributions
for package in distributions():
    print(package.name, package.version, package.locate_file(""))
"""
CHECK_RUNTIME = """
import sys, minilayup
assert minilayup.__file__.startswith(sys.prefix), minilayup.__file__
"""
CHECK_WIDGETS = """
from ipywidgets import IntSlider
lab = figures.TrainingLab(minilayup.Hogwild, lr=0.1, samples=64, workers=IntSlider(2))
lab._ipython_display_()
assert "accuracy" in lab.runs[0][0]

from minilayup.course.grading.handout import export
assert "data:image/svg" in export("again", ["00"])[0].read_text("utf-8"), "The wheel lacks the previews."
"""


@pytest.fixture
def repository(tmp_path):
    """Commit the working tree to a new repository and return its URL."""
    folder = tmp_path / "the course's $HOME"
    for name in ("minilayup", "notebooks", "data", "docs"):
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, folder)
    git = ["git", "-c", "user.name=Test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"]
    for arguments in (["init"], ["add", "."], ["commit", "-m", "Course"], ["branch", "term/1"]):
        subprocess.run([*git, *arguments], cwd=folder, check=True, capture_output=True)
    return folder.as_uri()


@pytest.fixture
def python(tmp_path, monkeypatch):
    """Create an environment on top of this interpreter's packages, with the kernel "hosted", and return its Python."""
    folder = tmp_path / "runtime"
    venv.create(folder, symlinks=os.name != "nt")
    paths = sysconfig.get_paths(vars={"base": folder})
    executable = str(Path(paths["scripts"], "python"))

    preinstalled = tmp_path / "preinstalled"
    preinstalled.mkdir()
    for path in Path(sysconfig.get_path("purelib")).iterdir():
        if "minilayup" not in path.name:
            (preinstalled / path.name).symlink_to(path)
    Path(paths["purelib"], "preinstalled.pth").write_text(str(preinstalled), encoding="utf-8")
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_NO_BUILD_ISOLATION", "0")  # This value turns it off, so that pip needs no index.

    kernel = tmp_path / "kernels" / "hosted"
    kernel.mkdir(parents=True)
    command = [executable, "-m", "ipykernel_launcher", "-f", "{connection_file}"]
    (kernel / "kernel.json").write_text(json.dumps({"argv": command, "display_name": "Hosted", "language": "python"}))
    monkeypatch.setenv("JUPYTER_PATH", str(tmp_path))
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path / "ipython"))
    monkeypatch.setenv("MINILAYUP_FAST", "1")
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests" / "support" / "startup"))  # It provides no package.
    return executable


def list_packages(python):
    return set(subprocess.check_output([python, "-I", "-c", LIST_PACKAGES], text=True).splitlines())


def run_alone(file, folder, *checks, code_cells=None):
    """Run a notebook's first ``code_cells``, then ``checks``, in an empty folder. Return the install cell's output."""
    folder.mkdir()
    document = nbformat.read(file, as_version=4)
    document.cells = [cell for cell in document.cells if cell.cell_type == "code"][:code_cells]
    document.cells += [nbformat.v4.new_code_cell(check) for check in checks]
    nbclient.execute(document, cwd=str(folder), kernel_name="hosted", timeout=240)

    code = document.cells
    assert [output.text for cell in code for output in cell.outputs if "Warning" in output.get("text", "")] == []
    return "".join(output.text for output in code[0].outputs)


def test_lone_notebooks_install_and_run_without_replacing_packages(python, repository, tmp_path, is_subset):
    """The subset of .ci/run only sets up the experiment. test_quick_gpu_experiment.py also trains it."""
    before = list_packages(python)
    origin = Origin(repository, ref="term/1")
    lesson, experiment, _ = export(tmp_path / "handout", ["00", "quick_gpu_experiment"], home=origin)

    assert run_alone(lesson, tmp_path / "first", CHECK_RUNTIME, CHECK_WIDGETS) == "Installed minilayup.\n"
    assert run_alone(experiment, tmp_path / "second", CHECK_RUNTIME, code_cells=3 if is_subset else None) == ""

    after = list_packages(python)
    assert before <= after
    assert [package.split()[0] for package in after - before] == ["minilayup"]
