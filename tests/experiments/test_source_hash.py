"""Tests that cache keys track the code a run depends on, and nothing else."""

import sys
import threading
from inspect import getfile, signature
from pathlib import Path

import pytest

import minilayup as lu
from minilayup.experiments import source_hash
from minilayup.methods import BY_NAME
from tests.experiments.helpers import toy_task


def clear_caches() -> None:
    for function in (source_hash.hash_sources, source_hash.find_imports, source_hash._parse):
        function.cache_clear()


@pytest.fixture
def hash_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Yield a function that writes files into a miniature package and returns the package's source hash."""
    package = tmp_path / "minilayup"
    monkeypatch.setattr(source_hash, "PACKAGE", package)

    def write_and_hash(files: dict[str, str]) -> str:
        for name, text in files.items():
            (package / name).parent.mkdir(parents=True, exist_ok=True)
            (package / name).write_text(text, encoding="utf-8")
        clear_caches()
        return source_hash.hash_sources(str(package / "methods" / "trained.py"))

    write_and_hash(
        {
            "__init__.py": "from . import data\nfrom .methods import *",
            "train.py": "",
            "data/__init__.py": "from .used import load",
            "data/used.py": "",
            "methods/__init__.py": "from .used import Base as Used\nfrom .unused import Unused",
            "methods/trained.py": "",
            "methods/used.py": "",
            "methods/unused.py": "",
        }
    )
    yield write_and_hash
    clear_caches()


def test_comments_docstrings_and_formatting_do_not_change_the_hash(hash_package) -> None:
    compact = "RATE=0.5\nclass A:\n  def f(x): return g(x,'a')\nclass B: pass"
    documented = '''
"""Module."""
RATE = 0.50  # Comment.
"""Attribute."""
class A:
    """Class."""
    def f(x):
        """Method."""
        return g(
            x,
            "a",
        )
class B:
    """Class without code."""
'''
    assert hash_package({"train.py": compact}) == hash_package({"train.py": documented})


@pytest.mark.parametrize("name", ["train.py", "methods/trained.py"])
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("x = 1", "x = 1.0"),
        ("Random('peer')", "Random('peers')"),
        ("Random(f'{a} {b}')", "Random(f'{a}  {b}')"),
        ("if a:\n  f()\n  g()", "if a:\n  f()\ng()"),
    ],
)
def test_code_changes_the_hash(hash_package, name: str, before: str, after: str) -> None:
    assert hash_package({name: before}) != hash_package({name: after})


@pytest.mark.parametrize(
    ("statement", "dependency"),
    [
        ("from .data.used import load", "data/used.py"),
        ("from .data import load", "data/used.py"),
        ("from .data import load", "data/__init__.py"),
        ("from . import data", "data/used.py"),
        ("from .methods import used", "methods/used.py"),
        ("from .methods import Used", "methods/used.py"),
        ("from . import Used", "methods/used.py"),
        ("from minilayup.data import load", "data/used.py"),
        ("import minilayup.data.used", "data/used.py"),
        ("def f():\n  try: g()\n  except OSError:\n    from .data import load", "data/used.py"),
    ],
)
def test_hash_follows_imports_and_reexports(hash_package, statement: str, dependency: str) -> None:
    before = hash_package({"train.py": statement})
    assert hash_package({"methods/unused.py": "x = 1"}) == before
    assert hash_package({dependency: "x = 1"}) != before


def test_dependencies_include_the_runtime_but_not_reports_or_other_methods() -> None:
    package = source_hash.PACKAGE
    dependencies = source_hash.find_dependencies(package / "methods/hogwild.py")
    required = [
        "train.py",
        "rules.py",
        "runtime/view.py",
        "runtime/clocks.py",
        "methods/hogwild.py",
        "methods/base.py",
        "data/samples.py",
        "runtime/engines/worker.py",
        "runtime/gpu/view.py",
        "runtime/multinode/transport.py",
    ]
    for name in required:
        assert package / name in dependencies
    for name in ("cli.py", "runtime/results/table.py", "experiments/compare.py", "methods/layup.py"):
        assert (package / name).is_file()
        assert package / name not in dependencies


@pytest.mark.sampled
@pytest.mark.parametrize("name", [name for name in BY_NAME if not BY_NAME[name].needs_processes])
def test_dependencies_cover_every_file_that_a_run_executes(name: str) -> None:
    method_class = BY_NAME[name]
    method = method_class(blocks=2) if "blocks" in signature(method_class).parameters else method_class()
    filenames = set()

    def on_call(frame, event, argument) -> None:
        if frame.f_code.co_name != "<module>":
            filenames.add(frame.f_code.co_filename)

    previous = sys.gettrace()
    previous_for_threads = threading.gettrace()
    sys.settrace(on_call)
    threading.settrace(on_call)
    try:
        lu.train(toy_task(), method, samples=32, batch_size=8, engine="virtual", progress=False)
    finally:
        sys.settrace(previous)
        threading.settrace(previous_for_threads)

    package = source_hash.PACKAGE
    executed = {path for path in map(Path, filenames) if path.is_relative_to(package)}
    assert package / "runtime/run.py" in executed
    assert executed <= source_hash.find_dependencies(Path(getfile(method_class)))


def test_sources_are_parsed_by_one_thread_at_a_time(hash_package, monkeypatch) -> None:
    parse = source_hash.ast.parse
    is_locked = []

    def parse_and_record(text):
        is_locked.append(source_hash._PARSE_LOCK.locked())
        return parse(text)

    with monkeypatch.context() as patch:
        patch.setattr(source_hash.ast, "parse", parse_and_record)
        hash_package({})
    assert set(is_locked) == {True}
