"""docs/api.md lists what the package exports."""

import ast
import re

import api_index
import pytest

import minilayup as lu
from tests.compat.api_snapshot import take_snapshot

TEXT = api_index.PAGE.read_text(encoding="utf-8")
NAMES = re.findall(r"^[* ] \[`([\w.]+)`\]", TEXT, flags=re.MULTILINE)
PAGES = [*api_index.ROOT.glob("*.md"), *api_index.ROOT.glob("docs/*.md")]


def find_imports(page):
    """Yield the full name of everything that a page's examples import from the package."""
    pattern = r"(?m)^ *(from minilayup\S* import (?:\([^)]*\)|.+)|import minilayup\b.*)"
    for statement in re.findall(pattern, page.read_text(encoding="utf-8")):
        (node,) = ast.parse(statement).body
        prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
        yield from (prefix + alias.name for alias in node.names)


def test_index_is_current():
    assert api_index.render() == TEXT, "Run python bench/api_index.py."


def test_names_resolve_with_the_imports_of_the_page():
    namespace = {}
    exec(re.search(r"```py\n(.*?)```", TEXT, flags=re.DOTALL)[1], namespace)
    assert all(eval(name, namespace) is not None for name in NAMES)
    assert {name for name in lu.__all__ if f"lu.{name}" not in NAMES} == {"core", "models", "rules", "tasks", "theory"}


def test_index_lists_every_name_that_a_page_imports():
    listed = set(api_index.MODULES.values())
    for name in NAMES:
        module, _, attribute = name.rpartition(".")
        listed.add(f"{api_index.MODULES[module]}.{attribute}")
    imported = {name: page.name for page in PAGES for name in find_imports(page)}
    assert "minilayup.data.load_fashion_mnist" in imported
    assert {name: page for name, page in imported.items() if name not in listed} == {}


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
