"""All files require the same Python, and the installed packages satisfy pyproject.toml."""

import ast
import importlib.metadata
import re
import sys
import tomllib
from pathlib import Path

import pytest
import yaml
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
CONDA = yaml.safe_load((ROOT / "environment.yml").read_text(encoding="utf-8"))
PYTHON = PROJECT["requires-python"].removeprefix(">=")


def bounds(lines: list[str]) -> dict[str, SpecifierSet]:
    """Map package names to allowed versions, skipping references to the project's own extras."""
    needs = [Requirement(line) for line in lines]
    return {need.name: need.specifier for need in needs if need.name != PROJECT["name"]}


RUN = bounds(PROJECT["dependencies"])
LAB = bounds(PROJECT["optional-dependencies"]["notebook"] + PROJECT["optional-dependencies"]["lab"])
DEV = bounds(PROJECT["optional-dependencies"]["dev"])


def test_wheel_includes_every_subpackage() -> None:
    packaged = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["setuptools"]["packages"]
    found = {".".join(path.parent.relative_to(ROOT).parts) for path in ROOT.glob("minilayup/**/*.py")}
    assert set(packaged) == found | {"minilayup._data", "minilayup._docs", "minilayup._notebooks"}


def test_conda_forge_is_the_only_channel() -> None:
    assert CONDA["name"] == "minilayup"
    assert CONDA["channels"] == ["conda-forge"]


def test_conda_installs_python_and_pip_installs_the_rest() -> None:
    assert CONDA["dependencies"] == [f"python ={PYTHON}", "pip", {"pip": ["-e .[lab]"]}]


@pytest.mark.parametrize(
    "file",
    [
        ".ci/run",
        ".github/workflows/checks.yml",
        ".github/workflows/pages.yml",
        "Makefile",
        "README.md",
        "docs/teaching.md",
        "minilayup/__init__.py",
        "minilayup/course/grading/instructions.py",
        "minilayup/course/grading/otter.py",
        "minilayup/course/hosted.py",
    ],
)
def test_file_names_only_the_required_python(file: str) -> None:
    minors = re.findall(r"(?<![\d.])3(?:\.|, )(1\d)\b", (ROOT / file).read_text(encoding="utf-8"))
    assert {f"3.{minor}" for minor in minors} == {PYTHON}


def test_import_on_an_older_python_names_the_required_one(monkeypatch) -> None:
    code = ast.parse((ROOT / "minilayup/__init__.py").read_bytes(), feature_version=(3, 8))
    with monkeypatch.context() as patch, pytest.raises(ImportError, match=f"needs Python {PYTHON} or later"):
        patch.setattr(sys, "version_info", (3, 14, 8))
        exec(compile(code, "__init__.py", "exec"), {})


@pytest.mark.parametrize("name", [*RUN, *LAB, *DEV])
def test_installed_version_satisfies_the_bounds(name: str) -> None:
    try:
        installed = importlib.metadata.version(name)
    except importlib.metadata.PackageNotFoundError:
        if name in RUN:
            raise
        pytest.skip(f"{name} is not installed: it belongs to an extra")
    assert (RUN | LAB | DEV)[name].contains(installed, prereleases=True)
