"""Tests of the install cell, images and links that handouts and sites provide for Colab and Kaggle."""

import hashlib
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
COLAB = "https://colab.research.google.com/github/somebody/minilayup/blob"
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
        assert Path(command[command.index("--constraint") + 1]).read_text() == "torch==2.10.0"
        requirements.append(command[-1])
        return SimpleNamespace(returncode=returncode, stdout="", stderr="pip's explanation")

    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "minilayup", sys.modules["minilayup"])
        patch.setattr(importlib.util, "find_spec", lambda name: spec)
        patch.setattr(subprocess, "check_output", lambda command: b"torch==2.10.0")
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


def test_cell_reports_pip_failure():
    with pytest.raises(RuntimeError, match=r"pip's explanation.*Check the URL.*turn on Internet"):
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
    colab = SimpleNamespace(upload=(folder / WHEEL).touch, enable_custom_widget_manager=lambda: None)
    for name in ("google.colab", "google.colab.files", "google.colab.output"):
        monkeypatch.setitem(sys.modules, name, colab)
    assert install(origin) == expected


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
        (["--published", f"{HOME}/tree/main"], "--home or --wheel"),
        (["--home", HOME, "--published", f"{OTHER}/a"], "not a folder on GitHub"),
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
    for svg in NOTEBOOKS.glob("figures/*.svg"):
        with Image.open(svg.with_suffix(".png")) as image:
            assert image.info["source"] == hashlib.sha256(svg.read_text("utf-8").encode()).hexdigest(), svg


def test_exported_notebook_is_self_contained(tmp_path):
    nbformat = pytest.importorskip("nbformat")
    file, *_ = export(tmp_path, ["04", "05"], home=Origin(HOME, ref="v1"))
    nbformat.validate(document := json.loads(file.read_text("utf-8")))
    assert document["metadata"]["accelerator"] == "GPU"
    cells = {id: source(cell) for id, cell in read_cells(tmp_path).items()}
    assert list(cells)[:4] == ["title", "open-in", "install", "setup-text"]
    assert "](data:image/png;base64,iVBOR" in cells["title"]
    assert f"({COLAB}/v1/notebooks/04_hogwild.ipynb)" in cells["open-in"]
    assert f"kaggle.com/kernels/welcome?src={HOME}/blob/v1/notebooks/04_hogwild.ipynb)" in cells["open-in"]
    assert f"`{HOME}/archive/v1.zip`" in cells["open-in"]
    assert f"({COLAB}/v1/notebooks/05_layerwise_updates.ipynb)" in cells["next"]


def test_links_never_open_a_notebook_with_other_parameters(tmp_path):
    (tmp_path / "class.txt").write_text("Anna Berg\n")
    export(tmp_path / "all", ["04", "05"], {"04.1": {"lr": 0.04}}, home=HOME)
    run_command("export", tmp_path / "each", "04", "--home", HOME, "--roster", tmp_path / "class.txt", "--key", "k")
    for folder in ("all", "each/Anna Berg"):
        for file in (tmp_path / folder).iterdir():
            assert COLAB not in file.read_text("utf-8")
            assert "Upload notebook" in file.read_text("utf-8")


def test_published_handout_links_to_itself(wheel, tmp_path):
    result = run_command("export", tmp_path / "out", "04", "--wheel", wheel, "--published", f"{HOME}/tree/main/out")
    assert "once you have pushed" in result.output
    cells = read_cells(tmp_path / "out")
    assert f"({COLAB}/main/out/04_hogwild.ipynb)" in source(cells["open-in"])
    assert f'"{HOME}/raw/main/out/{WHEEL}"' in source(cells["install"])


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
    assert COLAB not in page
    assert (site / WHEEL).read_bytes() == wheel.read_bytes()
    title, _, installer, code = json.loads((site / "a b.ipynb").read_text("utf-8"))["cells"]
    assert source(title).count("data:image/png") == 2
    assert WHEEL in source(installer)
    assert code["outputs"] == []

    build(site, own)
    assert not (site / "a b.ipynb").exists()
    (site / "a b.ipynb").write_text("mine")
    with pytest.raises(ArgumentError, match="would be replaced"):
        build(site, own, HOME)
