"""The package has no import cycles, its layers depend in one direction, and importing it stays light."""

import ast
import subprocess
import sys
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[2] / "minilayup"
FILES = {
    ".".join(path.relative_to(PACKAGE).with_suffix("").parts).removesuffix(".__init__"): path
    for path in PACKAGE.rglob("*.py")
}

# At run time, a module imports only from its own entry and from earlier ones. The longest matching entry applies.
DEPENDENCY_ORDER = """
    core _version errors theory
    runtime.limits runtime.packing runtime.copying runtime.modes runtime.traits runtime.schedules runtime.memory
    runtime.queues runtime.threads runtime.engines.process_state data models task tasks
    runtime.clocks runtime.budget runtime.hooks runtime.gradients runtime.replica runtime.model_state
    rules optimizers topology gossip runtime.links runtime.transport runtime.stragglers runtime.view runtime.run
    runtime.gpu runtime.comm methods runtime.plan
    runtime.checkpoint runtime.results runtime.engines runtime.multinode
    runtime.from_core runtime.validation train resume runtime
    experiments course course.grading experiments.benchmarks commands cli
    one_page one_page_pd_asgd one_page_pd_asgd_gpus one_page_bll __init__ __main__
""".split()


@cache
def imports(name, include_types):
    """Return the package's modules that a module imports, including inside functions."""
    found = set()
    nodes = [ast.parse(FILES[name].read_text(encoding="utf-8"))]
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and node.level:
            base = [*FILES[name].relative_to(PACKAGE).parts[: -node.level], *filter(None, [node.module])]
            for alias in node.names:
                submodule = ".".join([*base, alias.name])
                found.add(submodule if submodule in FILES else ".".join(base) or "__init__")
        elif include_types or not (isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"):
            nodes += ast.iter_child_nodes(node)
    return found


def position(name):
    entries = [entry for entry in DEPENDENCY_ORDER if f"{name}.".startswith(f"{entry}.")]
    assert entries, f"Add {name} to DEPENDENCY_ORDER."
    return DEPENDENCY_ORDER.index(max(entries, key=len))


def test_no_import_cycles_even_for_types():
    graph = {name: imports(name, include_types=True) for name in FILES}
    assert graph["runtime.view"] >= {"runtime.hooks", "runtime.replica", "runtime.threads"}
    assert graph["methods.layup"] >= {"runtime.run", "methods.base"}
    TopologicalSorter(graph).prepare()  # Raises CycleError, which lists the cycle.


def test_imports_follow_dependency_order():
    violations = [
        f"{name} imports {other}"
        for name in FILES
        for other in imports(name, include_types=False)
        if position(other) > position(name)
    ]
    assert violations == []
    assert {position(name) for name in FILES} == set(range(len(DEPENDENCY_ORDER)))


def test_no_import_by_name_hides_a_cycle():
    by_name = [name for name, path in FILES.items() if 'import_module("minilayup' in path.read_text(encoding="utf-8")]
    assert by_name == []


@pytest.mark.slow
def test_course_and_zeromq_load_only_on_request():
    code = "import sys, minilayup; print(*sys.modules)"
    library = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert "minilayup.runtime.run" in library
    assert [name for name in library if name.startswith(("zmq", "minilayup.course"))] == []
