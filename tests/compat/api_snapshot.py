"""Record the documented API in ``api.json``: ``PYTHONPATH=bench python tests/compat/api_snapshot.py``.

* ``public``: every name that the API index lists or an example of the manual imports, with its signature, and with the
  members that a docstring or the manual describes.
* ``commands``: every command with its arguments and flags.
"""

import ast
import inspect
import json
import re
import sys
from functools import cache, cached_property
from importlib import import_module
from pathlib import Path
from types import FunctionType

import api_index

SNAPSHOT = Path(__file__).with_name("api.json")
MANUAL = "".join(page.read_text("utf-8") for page in [api_index.ROOT / "README.md", *api_index.ROOT.glob("docs/*.md")])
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


def is_documented(cls, name):
    """Return whether a member has a docstring, or its class's docstring or the manual names it."""
    if name in PROTOCOL_METHODS:
        return True
    member = inspect.getattr_static(cls, name, None)
    if isinstance(member, (FunctionType, property, cached_property, classmethod, staticmethod)):
        if inspect.getdoc(getattr(cls, name)):
            return True
    docstrings = "".join(base.__doc__ or "" for base in filter(is_ours, cls.__mro__))
    return bool(re.search(rf"(?m)^ +{name}:|[`.]{name}\b", docstrings) or re.search(rf"[`.]{name}\b", MANUAL))


def take_snapshot():
    """Describe the documented names and the commands."""
    names = [(api_index.MODULES[entry.module], entry.name) for entry in api_index.find_entries()]
    for path, imported in re.findall(r"(?m)^from (minilayup[\w.]*) import (.+)", MANUAL):
        names += [(path, name) for name in imported.split(", ")]

    public = {}
    for path, name in names:
        value = resolve(path, name)
        public[f"{path}:{name}"] = described = describe(value)
        if "members" in described:
            described["members"] = {
                key: each for key, each in described["members"].items() if is_documented(value, key)
            }
    return {"public": public, "commands": commands()}


def resolve(path, name):
    """Return the result of ``from path import name``."""
    return getattr(__import__(path, fromlist=[name]), name)


def format_snapshot(snapshot):
    """Return JSON with one entry per line, so that grep finds a name together with its description."""
    sections = []
    for section, entries in snapshot.items():
        lines = ",\n".join(f"  {json.dumps(key)}: {json.dumps(entries[key])}" for key in sorted(entries))
        sections.append(f' "{section}": {{\n{lines}\n }}')
    return "{\n" + ",\n".join(sections) + "\n}\n"


if __name__ == "__main__":
    SNAPSHOT.write_text(format_snapshot(take_snapshot()), encoding="utf-8")
