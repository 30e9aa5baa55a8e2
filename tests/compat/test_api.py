"""The package still offers the documented API, as recorded by ``api_snapshot.py``."""

import json
from itertools import takewhile

import pytest

from tests.compat.api_snapshot import SNAPSHOT, commands, describe, resolve

RECORDED = json.loads(SNAPSHOT.read_text(encoding="utf-8"))


def is_compatible(old, new):
    """Return whether every call that fits the old parameters means the same with the new ones."""
    old, new = ({text.partition("=")[0]: text.partition("=")[2] for text in texts} for texts in (old, new))
    old_positional, new_positional = (list(takewhile(str.isidentifier, names)) for names in (old, new))
    return (
        new_positional[: len(old_positional)] == old_positional
        and all(name in new and default in ("", new[name]) for name, default in old.items() if name != "*")
        and all(default or name in old or name.startswith("*") for name, default in new.items())
    )


def find_breaks(key, old):
    new = describe(resolve(*key.split(":")))
    if "parameters" in old and not is_compatible(old["parameters"], new["parameters"]):
        yield f"{key} took {old['parameters']} and now takes {new['parameters']}"
    for member, signature in old.get("members", {}).items():
        if member not in new["members"]:
            yield f"{key}.{member} is missing"
        elif signature is not None and not is_compatible(signature, new["members"][member] or []):
            yield f"{key}.{member} took {signature} and now takes {new['members'][member]}"


def test_documented_names_keep_their_signatures_and_attributes():
    breaks = [text for key, old in RECORDED["public"].items() for text in find_breaks(key, old)]
    assert not breaks, "\n".join(breaks)


def test_commands_keep_their_flags_and_arguments():
    current = commands()
    for command, old in RECORDED["commands"].items():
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
