"""Record the API of the checked-out release: ``PYTHONPATH=bench python tests/compat/api_snapshot.py COMMIT``.

The snapshot is written to ``api/COMMIT.json`` and never changed:

* ``public``: every name of the API index, with its signature and members.
* ``commands``: every command with its arguments and flags.

Releases up to 0.4 had no index, so their snapshots cover more. ``public`` has every name that they exported or that a
document, docstring or notebook referred to, and the classes in the annotations of these names. ``referenced_members``
has the class members that those texts referred to, and ``modules`` has the functions and classes of every module.
"""

import ast
import inspect
import json
import sys
from functools import cache
from importlib import import_module
from pathlib import Path

import api_index

SNAPSHOTS = Path(__file__).parent / "api"
PROTOCOL_METHODS = {"__call__", "__enter__", "__exit__", "__getitem__", "__iter__", "__len__"}


def is_ours(value):
    return str(getattr(value, "__module__", "")).startswith("minilayup")


@cache
def parse(module):
    return ast.parse(inspect.getsource(module))


def parameters(function):
    """Return a signature as a list such as ``["task", "*", "seed=0"]``. A default that is no literal is ``...``."""
    described = []
    for parameter in inspect.signature(function).parameters.values():
        if parameter.kind is parameter.KEYWORD_ONLY and not any(name.startswith("*") for name in described):
            described.append("*")
        text = {parameter.VAR_POSITIONAL: "*args", parameter.VAR_KEYWORD: "**kwargs"}.get(
            parameter.kind, parameter.name
        )
        if parameter.default is not parameter.empty:
            is_literal = isinstance(parameter.default, (bool, int, float, str, type(None)))
            text += f"={parameter.default!r}" if is_literal else "=..."
        described.append(text)
    return described


def class_nodes(cls):
    """Yield the syntax nodes of a class and of its base classes in the package."""
    for base in filter(is_ours, cls.__mro__):
        for node in parse(sys.modules[base.__module__]).body:
            if isinstance(node, ast.ClassDef) and node.name == base.__name__:
                yield from ast.walk(node)


def members(cls):
    """Map each public method of a class to its parameters, and each class or instance attribute to None."""
    names = set()
    for base in filter(is_ours, cls.__mro__):
        names |= {*vars(base), *inspect.get_annotations(base)}
    for node in class_nodes(cls):
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and ast.unparse(node.value) == "self":
            names.add(node.attr)
    return {
        name: parameters(getattr(cls, name)) if is_our_function(getattr(cls, name, None)) else None
        for name in sorted(names)
        if not name.startswith("_") or name in PROTOCOL_METHODS
    }


def is_our_function(value):
    return callable(value) and not inspect.isclass(value) and hasattr(value, "__name__") and is_ours(value)


def describe(value):
    """Return the signature and members of an object; a constant has neither."""
    if inspect.isclass(value) and is_ours(value):
        has_builtin_constructor = issubclass(value, (BaseException, dict, list, str)) and not is_ours(value.__init__)
        return {"members": members(value)} | ({} if has_builtin_constructor else {"parameters": parameters(value)})
    return {"parameters": parameters(value)} if is_our_function(value) else {}


def commands(command=None, name="minilayup"):
    """Map each command to its positional arguments and flags."""
    if command is None:
        command = import_module("typer.main").get_command(import_module("minilayup.cli").app)
    found = {name: [flag for parameter in command.params for flag in [*parameter.opts, *parameter.secondary_opts]]}
    for child_name, child in getattr(command, "commands", {}).items():
        found |= commands(child, f"{name} {child_name}")
    return found


def take_snapshot():
    """Describe the names of the API index and the commands."""
    public = {}
    for entry in api_index.find_entries():
        path = api_index.MODULES[entry.module]
        public[f"{path}:{entry.name}"] = describe(getattr(import_module(path), entry.name))
    return {"public": public, "commands": commands()}


def format_snapshot(snapshot):
    """Return JSON with one entry per line, so that grep finds a name together with its description."""
    sections = []
    for section, entries in snapshot.items():
        lines = ",\n".join(f"  {json.dumps(key)}: {json.dumps(entries[key])}" for key in sorted(entries))
        sections.append(f' "{section}": {{\n{lines}\n }}')
    return "{\n" + ",\n".join(sections) + "\n}\n"


if __name__ == "__main__":
    text = format_snapshot(take_snapshot())
    with open(SNAPSHOTS / f"{sys.argv[1]}.json", "x", encoding="utf-8") as file:
        file.write(text)
