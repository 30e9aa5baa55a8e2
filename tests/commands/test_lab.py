"""Tests that `minilayup lab` finds the notebooks in any installation and never overwrites edited ones."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from minilayup import ArgumentError
from minilayup.cli import app
from minilayup.course import bundled

if sys.version_info >= (3, 11):
    import tomllib
else:  # pytest depends on tomli before Python 3.11.
    import tomli as tomllib

ROOT = Path(__file__).parents[2]
LESSONS = ROOT / "notebooks"


def list_packaged_files(folder: Path) -> list[Path]:
    """Return the files in the notebooks folder that pyproject.toml includes in the package."""
    setuptools = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["setuptools"]
    assert setuptools["package-dir"]["minilayup._notebooks"] == "notebooks"
    return [file for pattern in setuptools["package-data"]["minilayup._notebooks"] for file in folder.glob(pattern)]


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Simulate an installed wheel, and return an empty working directory."""
    package = tmp_path / "site" / "minilayup"
    working_folder = tmp_path / "here"
    for file in list_packaged_files(LESSONS):
        copy = package / "_notebooks" / file.relative_to(LESSONS)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(file, copy)
    working_folder.mkdir()
    monkeypatch.setattr(bundled, "PACKAGE", package)
    monkeypatch.chdir(working_folder)
    return working_folder


def test_package_includes_notebooks_but_not_solutions() -> None:
    excluded = {"__pycache__", ".ipynb_checkpoints", "solutions", "gossip_ranks.py"}  # Lesson 08 writes the script.
    assert set(list_packaged_files(LESSONS)) == {file for file in LESSONS.rglob("*.*") if not excluded & {*file.parts}}


def test_installed_package_copies_only_missing_notebooks(installed: Path) -> None:
    folder = bundled.lesson_folder(Path("mine"))
    assert folder == installed / "mine"
    assert all((folder / file.relative_to(LESSONS)).exists() for file in list_packaged_files(LESSONS))
    (folder / "00_start_here.ipynb").write_text("my answers")
    (folder / "01_sync_sgd.ipynb").unlink()
    assert bundled.lesson_folder(Path("mine")) == folder
    assert (folder / "00_start_here.ipynb").read_text() == "my answers"
    assert (folder / "01_sync_sgd.ipynb").exists()
    assert bundled.lesson_folder() == installed / "minilayup-lessons"


def test_checkout_uses_its_notebooks_folder() -> None:
    assert bundled.lesson_folder() == LESSONS


def test_unwritable_folder_is_rejected(installed: Path) -> None:
    (installed / "file").write_text("in the way")
    with pytest.raises(ArgumentError, match="cannot be written to"):
        bundled.lesson_folder(Path("file"))


def test_lab_starts_jupyterlab_in_notebook_folder(installed: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    commands: list[list[str]] = []
    monkeypatch.setattr("minilayup.commands.course.find_spec", lambda name: object())
    monkeypatch.setattr(subprocess, "call", lambda command, env: commands.append(command) or 0)
    result = CliRunner().invoke(app, ["lab", "mine", "--allow-root"])
    assert result.exit_code == 0
    assert f"The notebooks are in {installed / 'mine'}." in result.stdout
    CliRunner().invoke(app, ["lab"])
    first = str(installed / "mine" / "00_start_here.ipynb")
    assert commands[0][2:] == ["jupyterlab", f"--notebook-dir={installed / 'mine'}", first, "--allow-root"]

    monkeypatch.setattr(bundled, "PACKAGE", ROOT / "minilayup")
    CliRunner().invoke(app, ["lab"])
    assert commands[-1] == [
        sys.executable,
        "-m",
        "jupyterlab",
        f"--notebook-dir={ROOT}",
        str(LESSONS / Path(first).name),
    ]


def test_every_link_in_a_student_folder_opens(installed: Path) -> None:
    shutil.copytree(ROOT / "docs", bundled.PACKAGE / "_docs")
    shutil.copytree(ROOT / "minilayup" / "core", bundled.PACKAGE / "core")
    folder = bundled.lesson_folder(Path("mine"))
    for file in [*folder.glob("*.ipynb"), *folder.rglob("*.md")]:
        for link in re.findall(r"\]\((?!https?:|#)([^)#\s]+)", file.read_text("utf-8")):
            assert (file.parent / link).resolve().is_relative_to(folder), (file, link)
            assert (file.parent / link).is_file(), (file, link)
    lesson = (folder / "09_layup.ipynb").read_text("utf-8")
    assert "(reference/docs/glossary.md)" in lesson
    assert "(reference/minilayup/core/methods.py)" in lesson

    (folder / "reference/minilayup/core/methods.py").write_text("an earlier version")
    bundled.lesson_folder(Path("mine"))
    assert "def layup" in (folder / "reference/minilayup/core/methods.py").read_text("utf-8")


def test_cells_find_the_commands_of_an_environment_that_is_not_activated(installed, monkeypatch):
    environments = []
    monkeypatch.setenv("PATH", str(installed))
    monkeypatch.setattr("minilayup.commands.course.find_spec", lambda name: object())
    monkeypatch.setattr(subprocess, "call", lambda command, env: environments.append(env) or 0)
    CliRunner().invoke(app, ["lab"])
    path = environments[0]["PATH"]
    assert shutil.which("minilayup", path=path)
    assert shutil.which("torchrun", path=path)
    assert path.endswith(str(installed))
