"""docs/api.md lists what the package exports."""

import re

import api_index
import pytest

import minilayup as lu
from tests.compat.api_snapshot import take_snapshot

TEXT = api_index.PAGE.read_text(encoding="utf-8")
NAMES = re.findall(r"^[* ] \[`([\w.]+)`\]", TEXT, flags=re.MULTILINE)


def test_index_is_current():
    assert api_index.render() == TEXT, "Run python bench/api_index.py."


def test_names_resolve_with_the_imports_of_the_page():
    namespace = {}
    exec(re.search(r"```py\n(.*?)```", TEXT, flags=re.DOTALL)[1], namespace)
    assert all(eval(name, namespace) is not None for name in NAMES)
    assert {name for name in lu.__all__ if f"lu.{name}" not in NAMES} == {"core", "models", "rules", "tasks", "theory"}


@pytest.mark.parametrize(("value", "message"), [(lu.train, "in no section"), (3, "without a description")])
def test_new_export_needs_a_section_and_a_description(monkeypatch, value, message):
    monkeypatch.setattr(lu, "__all__", ["added"])
    monkeypatch.setattr(lu, "added", value, raising=False)
    with pytest.raises(ValueError, match=message):
        api_index.render()


def test_snapshot_has_only_the_members_that_are_described():
    public = take_snapshot()["public"]
    assert {"minilayup:FromCore", "minilayup.theory:speed_up", "minilayup.gossip:Average"} <= set(public)
    assert {"summary", "score", "model"} <= set(public["minilayup:Result"]["members"])
    assert "qkv" not in public["minilayup.models:CausalAttention"]["members"]
