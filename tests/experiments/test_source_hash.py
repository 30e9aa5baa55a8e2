"""Tests that cache keys track the code that a run can depend on."""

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
    for function in (source_hash.find_dependencies, source_hash._hash_code):
        function.cache_clear()


@pytest.fixture
def hash_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Yield a function that writes files into a miniature package and returns the package's source hash."""
    package = tmp_path / "minilayup"
    monkeypatch.setattr(source_hash, "PACKAGE", package)

    def write_and_hash(files: dict[str, str], used: str = "methods/trained.py") -> str:
        for name, text in files.items():
            (package / name).parent.mkdir(parents=True, exist_ok=True)
            (package / name).write_text(text, encoding="utf-8")
        clear_caches()
        return source_hash.hash_sources(package / used)

    write_and_hash({"train.py": "", "methods/trained.py": ""})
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
    ("used", "edited", "is_covered"),
    [
        ("methods/trained.py", "data/__init__.py", True),
        ("methods/trained.py", "methods/baselines/other.py", True),
        ("methods/trained.py", "experiments/paper/report.py", False),
        ("methods/trained.py", "course/lesson.py", False),
        ("methods/trained.py", "commands/race.py", False),
        ("experiments/model.py", "train.py", True),
        ("experiments/model.py", "experiments/paper/report.py", True),
        ("experiments/model.py", "course/lesson.py", False),
        ("course/model.py", "experiments/paper/report.py", True),
        ("course/model.py", "course/lesson.py", True),
        ("course/model.py", "commands/race.py", False),
    ],
)
def test_hash_covers_the_folders_that_the_used_code_can_import(
    hash_package, used: str, edited: str, is_covered: bool
) -> None:
    before = hash_package({edited: "x = 0"}, used)
    assert (hash_package({edited: "x = 1"}, used) != before) == is_covered


def test_hidden_files_of_editors_are_not_parsed(hash_package) -> None:
    before = hash_package({})
    assert hash_package({".#train.py": "not Python"}) == before


def test_upper_folders_exist() -> None:
    assert all((source_hash.PACKAGE / folder).is_dir() for folder in source_hash.UPPER_FOLDERS)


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
    assert Path(getfile(lu.Run)) in executed
    assert executed <= set(source_hash.find_dependencies(Path(getfile(method_class))))
