"""The package still offers what each release offered, as recorded by ``api_snapshot.py``."""

import json
from importlib import import_module
from itertools import takewhile

import pytest

from minilayup import Result
from tests.compat.api_snapshot import SNAPSHOTS, commands, describe, parameters

# The multi-node transport of 9e1a84e was built from raw TCP connections, which ZeroMQ sockets have replaced. Docstrings
# mentioned these classes, but only the engine could construct them.
CHANGED_SIGNATURES = {"minilayup.mesh:Mesh", "minilayup.wire:Wire", "minilayup.wire:Wire.put"}

# Internal helpers of 9e1a84e that are not forwarded. None was exported or mentioned in a document or notebook.
REMOVED_INTERNALS = {
    "minilayup.course.grading:judge",
    "minilayup.course.grading:run_cells",
    "minilayup.course.grading:written",
    "minilayup.figures.scheduler:measured",
    "minilayup.frames:Connection",
    "minilayup.parallel:member",
    "minilayup.report:timeline",
    # Private since ce1e980, because they check or compute the answers to graded exercises.
    "minilayup.course.lesson_03:interleavings",
    "minilayup.course.lesson_04:design",
    "minilayup.course.lesson_04:how_many",
    "minilayup.course.lesson_04:late_descent",
    "minilayup.course.lesson_04:most_workers",
    "minilayup.course.lesson_11:waits",
}


@pytest.fixture(params=sorted(path.stem for path in SNAPSHOTS.glob("*.json")))
def snapshot(request):
    return json.loads((SNAPSHOTS / f"{request.param}.json").read_text(encoding="utf-8"))


def is_compatible(old, new):
    """Return whether every call that fits the old parameters means the same with the new ones."""
    old, new = ({text.partition("=")[0]: text.partition("=")[2] for text in texts} for texts in (old, new))
    old_positional, new_positional = (list(takewhile(str.isidentifier, names)) for names in (old, new))
    return (
        new_positional[: len(old_positional)] == old_positional
        and all(name in new and default in ("", new[name]) for name, default in old.items() if name != "*")
        and all(default or name in old or name.startswith("*") for name, default in new.items())
    )


def accepted_parameters(value):
    """Yield the current parameter list, and those that _compat.adapters accepts too (see test_adapters.py)."""
    yield parameters(value)
    if hasattr(value.__init__, "old_init"):
        yield parameters(value.__init__.old_init)[1:]
    if value is Result:
        yield [text for text in parameters(value) if text != "unscored=''"]


def find_breaks(key, old):
    path, name = key.split(":")
    module = import_module(path)
    if not hasattr(module, name):
        yield f"{key} is missing"
        return
    value = getattr(module, name)
    new = describe(value)
    if (
        "parameters" in old
        and key not in CHANGED_SIGNATURES
        and not any(is_compatible(old["parameters"], accepted) for accepted in accepted_parameters(value))
    ):
        yield f"{key} took {old['parameters']} and now takes {new['parameters']}"
    for member, signature in old.get("members", {}).items():
        if member not in new["members"]:
            yield f"{key}.{member} is missing"
        elif signature is None or f"{key}.{member}" in CHANGED_SIGNATURES:
            continue
        elif not is_compatible(signature, new["members"][member] or []):
            yield f"{key}.{member} took {signature} and now takes {new['members'][member]}"


def test_public_names_keep_their_signatures_and_attributes(snapshot):
    breaks = [text for key, old in snapshot["public"].items() for text in find_breaks(key, old)]
    assert not breaks, "\n".join(breaks)


def test_functions_and_classes_import_from_their_old_modules(snapshot):
    modules = {path: import_module(path) for path in snapshot.get("modules", {})}
    missing = [
        f"{path}:{name}"
        for path, names in snapshot.get("modules", {}).items()
        for name in names
        if not callable(getattr(modules[path], name, None)) and f"{path}:{name}" not in REMOVED_INTERNALS
    ]
    assert not missing, "\n".join(missing)


def test_members_that_notebooks_use_exist(snapshot):
    for key, names in snapshot.get("referenced_members", {}).items():
        path, name = key.split(":")
        cls = getattr(import_module(path), name)
        assert [member for member in names if not hasattr(cls, member)] == [], key


def test_commands_keep_their_flags_and_arguments(snapshot):
    current = commands()
    for command, old in snapshot["commands"].items():
        flags = {name for name in old if name.startswith("-")}
        assert flags <= set(current[command]), command
        assert len(old) - len(flags) <= sum(not name.startswith("-") for name in current[command]), command


@pytest.mark.parametrize(
    ("new", "expected"),
    [
        ("a b=1 * c=2", True),
        ("a=0 b=1 d=3 c=2", True),
        ("x b=1 * c=2", False),
        ("a d=3 b=1 * c=2", False),
        ("a b=5 * c=2", False),
        ("a b * c=2", False),
        ("a * b=1 c=2", False),
        ("a b=1", False),
        ("a b=1 * c=2 d", False),
    ],
)
def test_signature_check_detects_breaking_changes(new, expected):
    assert is_compatible(["a", "b=1", "*", "c=2"], new.split()) is expected
