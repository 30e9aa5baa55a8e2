"""The package has no import cycles, its layers depend in one direction, and importing it stays light."""

import ast
import re
import subprocess
import sys
from annotationlib import get_annotations
from collections import Counter
from functools import cache
from graphlib import TopologicalSorter
from importlib import import_module
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[2] / "minilayup"
FILES = {
    ".".join(path.relative_to(PACKAGE).with_suffix("").parts).removesuffix(".__init__"): path
    for path in PACKAGE.rglob("*.py")
}

# A module imports only from its own entry and from earlier ones, also for types. Its entry is its folder, or itself
# if it is at the top level.
LAYERS = """
    core standalone _version errors theory
    weights host display
    data models task tasks
    schedules rules optimizers topology gossip
    runtime/scheduling runtime/gpu runtime/model_state runtime/comm runtime/network runtime loading
    methods/baselines methods/blockwise methods
    loops
    trainer/config trainer/checkpoint trainer/results trainer/checks trainer/engines trainer/torchrun trainer
    experiments experiments/paper experiments/race experiments/benchmarks
    __init__
    course course/figures course/lessons course/grading course/site
    commands commands/gpu_doctor cli __main__
""".split()


@cache
def imports(name):
    """Return the package's modules that a module imports, including inside functions and for types."""
    found = set()
    for node in ast.walk(ast.parse(FILES[name].read_text(encoding="utf-8"))):
        if isinstance(node, ast.ImportFrom) and node.level:
            base = [*FILES[name].relative_to(PACKAGE).parts[: -node.level], *filter(None, [node.module])]
            for alias in node.names:
                submodule = ".".join([*base, alias.name])
                found.add(submodule if submodule in FILES else ".".join(base) or "__init__")
    return found


def get_layer(name):
    path = FILES[name].relative_to(PACKAGE)
    if path.parts[0] == "core":  # Its subfolder only groups files that a reader can skip.
        return "core"
    return path.parent.as_posix() if len(path.parts) > 1 else path.stem


def find_reached(name):
    """Return the modules that a reader reaches by following the imports of a module."""
    reached = [name]
    for module in reached:
        reached += [other for other in imports(module) if other not in reached]
    return reached


def test_no_cycles_between_modules():
    graph = {name: imports(name) for name in FILES}
    assert graph["runtime.view"] >= {"weights.hooks", "weights.replica", "runtime.scheduling.threads"}
    assert graph["methods.layup"] >= {"runtime.run", "runtime.method"}
    TopologicalSorter(graph).prepare()  # Raises CycleError, which lists the cycle.


def test_folders_import_only_from_lower_layers():
    assert sorted(LAYERS) == sorted({get_layer(name) for name in FILES})
    height = {name: LAYERS.index(get_layer(name)) for name in FILES}
    assert [
        f"{name} imports {other}" for name in FILES for other in imports(name) if height[other] > height[name]
    ] == []


def test_package_imports_itself_only_with_relative_imports():
    """An absolute import would escape the other tests."""
    for path in FILES.values():
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Import | ast.ImportFrom):
                assert not re.match(r"(from|import) minilayup", ast.unparse(node)), path


def test_trainer_is_independent_of_custom_loops():
    reached = {get_layer(name) for entry in ("trainer.train", "trainer.resume") for name in find_reached(entry)}
    assert "runtime" in reached
    assert "loops" not in reached


def test_no_import_by_name_hides_a_cycle():
    by_name = [name for name, path in FILES.items() if 'import_module("minilayup' in path.read_text(encoding="utf-8")]
    assert by_name == []


def test_only_documented_pairs_of_classes_share_a_name():
    """The first four are counterparts of the core's. SGD is a method and a rule, and one Stream imitates CUDA's."""
    nodes = (node for path in FILES.values() for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))))
    counts = Counter(node.name for node in nodes if isinstance(node, ast.ClassDef))
    shared = {name: count for name, count in counts.items() if count > 1}
    assert shared == dict.fromkeys(["Layer", "Replica", "Run", "View", "SGD", "Stream"], 2)


@pytest.mark.slow
def test_every_annotation_can_be_evaluated():
    """``help``, ``inspect.signature`` and cloudpickle evaluate them. In a class, a member can hide a module or type."""
    failures = []
    for name in sorted(FILES.keys() - {"__init__", "__main__"}):
        module = import_module(f"minilayup.{name}")
        defined = [value for value in vars(module).values() if getattr(value, "__module__", None) == module.__name__]
        members = [member for cls in defined if isinstance(cls, type) for member in vars(cls).values()]
        for value in defined + members:
            function = value.fget if isinstance(value, property) else value
            try:
                if callable(function):
                    get_annotations(function)
            except Exception as error:
                failures.append(f"{name}: {function}: {error!r}")
    assert failures == []


@pytest.mark.slow
def test_course_and_slow_packages_load_only_on_request():
    code = "import sys, minilayup.cli; print(*sys.modules)"
    library = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert "minilayup.runtime.run" in library
    lazy = ("minilayup.course", "IPython", "matplotlib", "networkx", "scipy", "torchvision", "triton", "zmq")
    assert [name for name in library if name.startswith(lazy)] == []
