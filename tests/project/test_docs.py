"""Every Python snippet of the README runs as it stands, in one go; one that begins with a file's name is that file."""

import re
from pathlib import Path

import matplotlib
import pytest

README = Path(__file__).parents[2] / "README.md"


def test_every_snippet_runs(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    matplotlib.use("Agg")
    monkeypatch.chdir(tmp_path)  # one of them saves a run
    monkeypatch.syspath_prepend(tmp_path)
    snippets = re.findall(r"```python\n(.*?)```", README.read_text(encoding="utf-8"), flags=re.DOTALL)
    assert len(snippets) >= 2
    names: dict[str, object] = {}
    for snippet in snippets:
        if file := re.match(r"# (\w+\.py)\n", snippet):
            (tmp_path / file[1]).write_text(snippet, encoding="utf-8")
            continue
        exec(compile(snippet, "README.md", "exec"), names)
    out = capsys.readouterr().out
    assert "LayUp() on Fashion-MNIST subset, cnn: test accuracy" in out and "SyncSGD()" in out
    assert "Hogwild() on mine: test accuracy" in out
    assert "diverged" not in out


def test_every_command_it_names_exists() -> None:
    from minilayup.cli import app

    commands = {command.callback.__name__ for command in app.registered_commands if command.callback}
    commands |= {group.name for group in app.registered_groups if group.name}
    named = set(re.findall(r"^minilayup (\w+)", README.read_text(encoding="utf-8"), flags=re.MULTILINE))
    assert named and named <= commands


def test_every_file_has_its_place_in_the_order_of_reading() -> None:
    root = README.parent
    table = (root / "CONTRIBUTING.md").read_text(encoding="utf-8")
    assert [p.name for p in (root / "minilayup").glob("[a-z]*.py") if f"`{p.name}`" not in table] == []
