"""docs/api.md lists what the package exports, and a new release promises only that."""

import json
import re
from importlib import import_module

import api_index
import pytest

import minilayup as lu
from tests.compat.api_snapshot import SNAPSHOTS, take_snapshot

TEXT = api_index.PAGE.read_text(encoding="utf-8")
NAMES = re.findall(r"^\* \[`([\w.]+)`\]", TEXT, flags=re.MULTILINE)


def test_index_is_current():
    assert api_index.render() == TEXT, "Run python bench/api_index.py."


def test_names_resolve_with_the_imports_of_the_page():
    namespace = {}
    exec(re.search(r"```py\n(.*?)```", TEXT, flags=re.DOTALL)[1], namespace)
    assert all(eval(name, namespace) is not None for name in NAMES)
    assert {name for name in lu.__all__ if f"lu.{name}" not in NAMES} == {"core", "models", "rules", "tasks", "theory"}


def test_modules_outside_the_index_export_nothing_new():
    released = json.loads((SNAPSHOTS / "bf91c5b.json").read_text(encoding="utf-8"))["public"]
    known = {key.split(":")[1] for key in released} | set(lu.__all__)
    for path in api_index.ROOT.glob("minilayup/**/*.py"):
        module = ".".join(path.relative_to(api_index.ROOT).with_suffix("").parts).removesuffix(".__init__")
        if "\n__all__" in path.read_text(encoding="utf-8") and module not in api_index.MODULES.values():
            assert set(import_module(module).__all__) <= known, module


@pytest.mark.parametrize(("value", "message"), [(lu.train, "in no section"), (3, "without a description")])
def test_new_export_needs_a_section_and_a_description(monkeypatch, value, message):
    monkeypatch.setattr(lu, "__all__", ["added"])
    monkeypatch.setattr(lu, "added", value, raising=False)
    with pytest.raises(ValueError, match=message):
        api_index.render()


def test_snapshot_of_a_new_release_has_only_the_indexed_names():
    snapshot = take_snapshot()
    assert set(snapshot) == {"public", "commands"}
    assert len(snapshot["public"]) == len(NAMES)
    assert "parameters" in snapshot["public"]["minilayup:FromCore"]
    assert "summary" in snapshot["public"]["minilayup:Result"]["members"]
