"""Tests of the install cell, images and links that handouts and sites provide for a hosted JupyterLab."""

import ast
import hashlib
import importlib.metadata
import importlib.util
import json
import re
import subprocess
import sys
import zipfile
from pathlib import Path
from types import SimpleNamespace

import pytest
from PIL import Image

from minilayup import ArgumentError
from minilayup.course.grading.handout import export
from minilayup.course.hosted import make_install_cell
from minilayup.course.notebook import source
from minilayup.course.origin import Origin
from minilayup.course.site import build
from tests.course.grading.test_handout import HOME, read_cells, run_command
from tests.course.site.test_builder import write_notebook

NOTEBOOKS = Path(__file__).parents[2] / "notebooks"
WHEEL = "minilayup-0.1.0-py3-none-any.whl"
OTHER = "https://git.example.org"


@pytest.fixture
def wheel(tmp_path):
    with zipfile.ZipFile(tmp_path / WHEEL, "w") as archive:
        archive.writestr("minilayup/__init__.py", "")
    return tmp_path / WHEEL


def install(origin, answer=None, spec=None, returncode=0):
    """Run the install cell with a mock pip, and return the requirements that it installs."""
    requirements = []

    def run(command, **options):
        assert command[-2] == f"torch=={importlib.metadata.version('torch')}"  # pip must not replace it.
        requirements.append(command[-1])
        return SimpleNamespace(returncode=returncode, stdout="", stderr="pip's explanation")

    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "minilayup", sys.modules["minilayup"])
        patch.setattr(importlib.util, "find_spec", lambda name: spec)
        patch.setattr(subprocess, "run", run)
        exec(source(make_install_cell(origin)), {"input": lambda prompt: answer})
    return requirements


@pytest.mark.parametrize(
    ("options", "url"),
    [
        ({"home": "git+https://www.GitHub.com/somebody/minilayup.git/"}, f"{HOME}/archive/HEAD.zip"),
        ({"home": HOME, "ref": "term/1.0"}, f"{HOME}/archive/term/1.0.zip"),
        ({"home": f"{OTHER}:8443/a/b.git", "ref": "v1"}, f"git+{OTHER}:8443/a/b.git@v1"),
        ({"home": "file:///my course/a%20b"}, "git+file:///my%20course/a%20b"),
        ({"home": OTHER + "/\"'$(x)`{y}<b>;\\%"}, f"git+{OTHER}/%22%27%24%28x%29%60%7By%7D%3Cb%3E%3B%5C%25"),
        ({"home": HOME, "wheel": f"{OTHER}/{WHEEL}#sha256={'a' * 64}"}, f"{OTHER}/{WHEEL}#sha256={'a' * 64}"),
        ({"wheel": f"{HOME}/blob/main/{WHEEL}"}, f"{HOME}/raw/main/{WHEEL}"),
    ],
)
def test_cell_installs_from_url(options, url):
    assert install(Origin(**options)) == [f"minilayup[notebook] @ {url}"]
    assert install(Origin(), answer=url) == [f"minilayup[notebook] @ {url}"]


def test_cell_without_origin_asks_for_url():
    assert install(Origin(), answer=f" {HOME} ") == [f"minilayup[notebook] @ git+{HOME}"]
    for answer in ("", "minilayup"):  # pip rejects these, and never takes them for a package on PyPI.
        assert install(Origin(), answer=answer) == [f"minilayup[notebook] @ git+{answer}"]
    assert len(make_install_cell(Origin())["source"]) <= 14


def test_cell_installs_only_missing_package(capsys):
    assert install(Origin(), spec=importlib.util.find_spec("minilayup")) == []
    assert capsys.readouterr().out == ""
    assert install(Origin(HOME), spec=SimpleNamespace(origin=None))  # A folder named minilayup.


@pytest.mark.parametrize("spec", [None, SimpleNamespace(origin="an earlier release")])
def test_cell_rejects_an_older_python(spec, monkeypatch):
    ast.parse(source(make_install_cell(Origin())), feature_version=(3, 8))
    with monkeypatch.context() as patch, pytest.raises(AssertionError, match=r"needs Python 3\.15 or later"):
        patch.setattr(sys, "version_info", (3, 13, 9))
        install(Origin(HOME), spec=spec, returncode=1)


def test_cell_reports_pip_failure():
    with pytest.raises(RuntimeError, match=r"pip's explanation.*Check the URL.*upgrade torch"):
        install(Origin(HOME), returncode=1)


def test_cell_finds_or_requests_wheel(wheel, tmp_path, monkeypatch):
    origin = Origin(wheel=wheel)
    folder = tmp_path / "out"
    for file in export(folder, ["04"], home=origin):
        assert str(tmp_path).encode() not in file.read_bytes()
    assert f'pip install "./{WHEEL}[lab]"' in (folder / "START.md").read_text("utf-8")
    monkeypatch.chdir(folder)
    expected = [f"minilayup[notebook] @ {(folder / WHEEL).as_uri()}"]
    assert install(origin) == expected

    (folder / WHEEL).unlink()
    with pytest.raises(FileNotFoundError, match="next to this notebook"):
        install(origin)


@pytest.mark.parametrize("command", ["export", "site"])
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--home", "https://me:SECRET@github.com/a/b"], "credentials"),
        (["--home", "SECRET@github.com:a/b"], "credentials"),
        (["--wheel", f"{OTHER}/{WHEEL}?token=SECRET"], "credentials"),
        (["--home", "minilayup"], "not a URL"),
        (["--home", "https://"], "not a URL"),
        (["--home", f"{OTHER}/a\nb"], "not a URL"),
        (["--home", f"{HOME}/tree/main"], "--ref"),
        (["--home", WHEEL], "--wheel"),
        (["--ref", "main"], "--home"),
        (["--home", HOME, "--ref", "a b"], "not a branch"),
        (["--wheel", WHEEL], "not a readable"),
        (["--wheel", f"{OTHER}/course.whl"], "not the name"),
    ],
)
def test_bad_origin_is_rejected_before_writing(command, arguments, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    result = run_command(command, "out", *arguments)
    assert result.exit_code == 2
    assert message in result.output
    assert "SECRET" not in result.output
    assert not list(tmp_path.iterdir())


def test_repository_has_current_install_cells_and_previews():
    """Run ``make figures`` if this test fails."""
    for path in NOTEBOOKS.glob("*.ipynb"):
        assert json.loads(path.read_text("utf-8"))["cells"][1] == make_install_cell(Origin()), path
    for svg in NOTEBOOKS.glob("figures/[0-9]*.svg"):
        with Image.open(svg.with_suffix(".png")) as image:
            assert image.info["source"] == hashlib.sha256(svg.read_text("utf-8").encode()).hexdigest(), svg


def test_exported_notebook_is_self_contained(tmp_path):
    nbformat = pytest.importorskip("nbformat")
    file, *_ = export(tmp_path, ["04", "05"], home=Origin(HOME, ref="v1"))
    nbformat.validate(json.loads(file.read_text("utf-8")))
    cells = {id: source(cell) for id, cell in read_cells(tmp_path).items()}
    assert list(cells)[:3] == ["title", "install", "setup-text"]
    assert "](data:image/svg+xml;base64," in cells["title"]
    assert f'"{HOME}/archive/v1.zip"' in cells["install"]
    assert "](05_layerwise_updates.ipynb)" in cells["next"]


def test_site_offers_notebooks_and_replaces_only_its_own(wheel, tmp_path):
    own = tmp_path / "own"
    site = tmp_path / "site"
    cell = source(make_install_cell(Origin()))
    write_notebook(
        own, "a b.ipynb", '# A\n\n[![x](x.png)](#A) <img alt="x" src="x.png">', ("code", cell), ("code", "1")
    )
    (own / "x.png").write_bytes(b"x")

    page = build(site, own, Origin(HOME, wheel=wheel))[1].read_text("utf-8")
    assert re.findall(r'href="([^"]*)" download', page) == ["a%20b.ipynb", WHEEL]
    assert "importlib" not in page
    assert (site / WHEEL).read_bytes() == wheel.read_bytes()
    title, installer, code = json.loads((site / "a b.ipynb").read_text("utf-8"))["cells"]
    assert source(title).count("data:image/png") == 2
    assert WHEEL in source(installer)
    assert code["outputs"] == []

    build(site, own)
    assert not (site / "a b.ipynb").exists()
    (site / "a b.ipynb").write_text("mine")
    with pytest.raises(ArgumentError, match="would be replaced"):
        build(site, own, HOME)
