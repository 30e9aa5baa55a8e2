"""Imports run one way: the order is the last paragraph of "Read in this order" in CONTRIBUTING.md."""

import ast
import re
from graphlib import TopologicalSorter
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "minilayup"
FILES = {".".join(path.relative_to(PACKAGE).with_suffix("").parts): path for path in PACKAGE.rglob("*.py")}


def imports(name: str) -> set[str]:
    """The files that a file imports from, also inside of functions; not what it imports for types alone."""
    tree = ast.parse(FILES[name].read_text(encoding="utf-8"))
    for_types = [
        node for node in ast.walk(tree) if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"
    ]
    passed_over = {id(inside) for node in for_types for inside in ast.walk(node)}
    found = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and node.level and id(node) not in passed_over:
            folder = [*name.split(".")[: -node.level], *filter(None, [node.module])]
            for alias in node.names:
                module = ".".join([*folder, alias.name])
                found.add(module if module in FILES else ".".join(folder))
    return found


GRAPH = {name: imports(name) for name in FILES if not name.endswith("__init__")}


def test_no_file_imports_itself_by_a_detour() -> None:
    assert GRAPH["view"] >= {"hooks", "replica", "threads"} and GRAPH["methods.layup"] >= {
        "run",
        "view",
        "methods.base",
    }
    list(TopologicalSorter(GRAPH).static_order())  # raises with the circle, if there is one


def test_each_file_imports_from_its_own_room_and_those_before_it() -> None:
    told = (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8").split("Imports run one way")[1].split("\n\n")[0]
    order = re.findall(r"`(\w+)(?:\.py|/)`", told)
    assert {name.split(".")[0] for name in GRAPH} == set(order)
    wrong = [
        f"{name} imports {other}"
        for name, others in GRAPH.items()
        for other in others
        if order.index(other.split(".")[0]) > order.index(name.split(".")[0])
    ]
    assert wrong == []
