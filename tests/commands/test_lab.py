"""`minilayup lab` has the lessons wherever minilayup is installed, and never writes over anybody's work."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from minilayup import ArgumentError
from minilayup.cli import app
from minilayup.course import bundled as shipped

if sys.version_info >= (3, 11):
    import tomllib
else:  # pytest brings tomli there
    import tomli as tomllib

ROOT = Path(__file__).parents[2]
LESSONS = ROOT / "notebooks"


def handed_out(folder: Path) -> list[Path]:
    """The files among the notebooks that a package takes along."""
    setuptools = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["setuptools"]
    assert setuptools["package-dir"]["minilayup._notebooks"] == "notebooks"
    return [file for pattern in setuptools["package-data"]["minilayup._notebooks"] for file in folder.glob(pattern)]


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A package with the lessons inside, as a wheel leaves it, and an empty folder to work in."""
    package, here = tmp_path / "site" / "minilayup", tmp_path / "here"
    for file in handed_out(LESSONS):
        copy = package / "_notebooks" / file.relative_to(LESSONS)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(file, copy)
    here.mkdir()
    monkeypatch.setattr(shipped, "PACKAGE", package)
    monkeypatch.chdir(here)
    return here


def test_a_package_takes_all_notebooks_along_but_no_solutions() -> None:
    others = {"__pycache__", ".ipynb_checkpoints", "solutions"}
    assert set(handed_out(LESSONS)) == {file for file in LESSONS.rglob("*.*") if not others & {*file.parts}}


def test_an_installed_package_copies_the_lessons_and_leaves_answers_alone(installed: Path) -> None:
    folder = shipped.lesson_folder(Path("mine"))
    assert folder == installed / "mine"
    assert len(list(folder.rglob("*.*"))) == len(handed_out(LESSONS))
    (folder / "00_start_here.ipynb").write_text("my answers")
    (folder / "01_sync_sgd.ipynb").unlink()
    assert shipped.lesson_folder(Path("mine")) == folder
    assert (folder / "00_start_here.ipynb").read_text() == "my answers" and (folder / "01_sync_sgd.ipynb").exists()
    assert shipped.lesson_folder() == installed / "minilayup-lessons"


def test_a_checkout_opens_its_own_notebooks() -> None:
    assert shipped.lesson_folder() == LESSONS


def test_a_folder_that_cannot_be_written_is_refused(installed: Path) -> None:
    (installed / "file").write_text("in the way")
    with pytest.raises(ArgumentError, match="cannot be written to"):
        shipped.lesson_folder(Path("file"))


def test_lab_starts_jupyter_there(installed: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    called: list[list[str]] = []
    monkeypatch.setattr("minilayup.commands.course.find_spec", lambda name: object())
    monkeypatch.setattr(subprocess, "call", lambda command: called.append(command) or 0)
    result = CliRunner().invoke(app, ["lab", "mine", "--allow-root"])
    assert result.exit_code == 0 and f"The notebooks are in {installed / 'mine'}." in result.stdout
    assert called == [[sys.executable, "-m", "jupyterlab", f"--notebook-dir={installed / 'mine'}", "--allow-root"]]
