"""Generate the API snapshot of a release: ``python tests/compat/api_snapshot.py COMMIT``.

The snapshot is computed from the release's own code and documents, and written to ``api/COMMIT.json``:

* ``modules``: every module, with the functions and classes that it defines.
* ``public``: every exported name and every name that a document, docstring or notebook refers to, with its signature
  and members. A reference to a module includes everything the module defines. Classes that occur in the annotations of
  these names are included without their constructors, because users receive their instances from the library.
* ``referenced_members``: the class members that these texts refer to, including private ones.
* ``commands``: every command with its arguments and flags.
"""

import ast
import inspect
import json
import os
import re
import subprocess
import sys
import tempfile
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

SNAPSHOTS = Path(__file__).parent / "api"
PROTOCOL_METHODS = {"__call__", "__enter__", "__exit__", "__getitem__", "__iter__", "__len__"}


def is_ours(value):
    return str(getattr(value, "__module__", "")).startswith("minilayup")


@cache
def parse(module):
    return ast.parse(inspect.getsource(module))


def defined_names(module, constants):
    """Return the names without a leading underscore that a module defines."""
    names = []
    for node in parse(module).body:
        if isinstance(node, (ast.FunctionDef, ast.ClassDef)):
            names.append(node.name)
        elif constants and isinstance(node, (ast.Assign, ast.AnnAssign)):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            names += [name.id for target in targets for name in ast.walk(target) if isinstance(name, ast.Name)]
    return sorted({name for name in names if not name.startswith("_")})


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


def annotated_classes(value):
    """Yield the package's classes that occur in the public annotations of a function or class."""
    if not is_ours(value):
        return
    owners = [value]
    if inspect.isclass(value):
        found = [getattr(value, name, None) for name in ["__init__", *members(value)]]
        owners += [getattr(member, "fget", member) for member in found]
    for owner in filter(is_ours, owners):
        for word in re.findall(r"\w+", str(list(getattr(owner, "__annotations__", {}).values()))):
            cls = vars(sys.modules[owner.__module__]).get(word)
            if inspect.isclass(cls) and is_ours(cls) and not cls.__name__.startswith("_"):
                yield cls


def documents(root, modules):
    """Yield the text of each Markdown page, notebook, reference solution and docstring."""
    for path in [*root.rglob("*.md"), *root.glob("notebooks/solutions/*.py")]:
        yield path.read_text(encoding="utf-8")
    for path in root.glob("notebooks/*.ipynb"):
        yield "\n".join("".join(cell["source"]) for cell in json.loads(path.read_text(encoding="utf-8"))["cells"])
    for module in modules.values():
        for node in ast.walk(parse(module)):
            if isinstance(node, (ast.Module, ast.ClassDef, ast.FunctionDef)):
                yield ast.get_docstring(node) or ""


def references(text):
    """Yield the dotted names in a text that start at the package or at something imported from it."""
    prefixes = {"minilayup": "minilayup", "lu": "minilayup"}
    imports = r"from (minilayup[\w.]*) import ([\w, ]+)"
    for module, names in re.findall(imports, text):
        for words in filter(None, map(str.split, names.split(","))):
            prefixes[words[-1]] = f"{module}.{words[0]}"
            # An imported module contributes the attributes that the text uses, which the next loop finds.
            if f"{module}.{words[0]}" not in sys.modules:
                yield f"{module}.{words[0]}"
    for first, rest in re.findall(r"(?<![\w./])(\w+)((?:\.\w+)+)", re.sub(imports, "", text)):
        if first in prefixes:
            yield prefixes[first] + rest


def expand(reference):
    """Yield the ``(module, name)`` pairs that a dotted reference stands for."""
    path, *rest = reference.split(".")
    for name in rest:
        module = import_module(path)
        if hasattr(module, name) and not inspect.ismodule(getattr(module, name)):
            yield path, name
            return
        path = f"{path}.{name}"
        if path not in sys.modules and not (hasattr(module, "__path__") and find_spec(path)):
            return  # A file name, or a local variable that has the name of a module.
    for name in defined_names(import_module(path), constants=True):
        yield path, name


def commands(command=None, name="minilayup"):
    """Map each command to its positional arguments and flags."""
    if command is None:
        command = import_module("typer.main").get_command(import_module("minilayup.cli").app)
    found = {name: [flag for parameter in command.params for flag in [*parameter.opts, *parameter.secondary_opts]]}
    for child_name, child in getattr(command, "commands", {}).items():
        found |= commands(child, f"{name} {child_name}")
    return found


def take_snapshot(root):
    """Describe the release in ``root``, which must be the one that Python imports."""
    paths = sorted(path.relative_to(root).with_suffix("") for path in root.glob("minilayup/**/*.py"))
    names = [".".join(path.parts).removesuffix(".__init__") for path in paths if path.name != "__main__"]
    modules = {name: import_module(name) for name in names}
    assert all(Path(module.__file__).is_relative_to(root) for module in modules.values())

    exported = {(path, name) for path, module in modules.items() for name in getattr(module, "__all__", [])}
    dotted = {f"{path}.{name}" for path, name in exported}
    dotted |= {reference for text in documents(root, modules) for reference in references(text)}
    pairs = exported | {pair for reference in sorted(dotted) for pair in expand(reference)}
    values = {f"{path}:{name}": getattr(import_module(path), name) for path, name in pairs}
    public = {key: describe(value) for key, value in values.items()}

    referenced_members = {}
    for reference in sorted(dotted):
        owner, _, member = reference.rpartition(".")
        key = ":".join(owner.rsplit(".", 1))
        if inspect.isclass(values.get(key)) and hasattr(values[key], member):
            referenced_members.setdefault(key, []).append(member)

    visited = list(values.values())
    for value in visited:
        for cls in annotated_classes(value):
            if not any(cls is other for other in visited):
                visited.append(cls)
                public[f"{cls.__module__}:{cls.__name__}"] = {"members": members(cls)}
    return {
        "modules": {name: defined_names(module, constants=False) for name, module in modules.items()},
        "public": public,
        "referenced_members": referenced_members,
        "commands": commands(),
    }


def format_snapshot(snapshot):
    """Return JSON with one entry per line, so that grep finds a name together with its description."""
    sections = []
    for section, entries in snapshot.items():
        lines = ",\n".join(f"  {json.dumps(key)}: {json.dumps(entries[key])}" for key in sorted(entries))
        sections.append(f' "{section}": {{\n{lines}\n }}')
    return "{\n" + ",\n".join(sections) + "\n}\n"


def main(commit, root=None):
    if root is not None:
        (SNAPSHOTS / f"{commit}.json").write_text(format_snapshot(take_snapshot(Path(root))), encoding="utf-8")
        return
    with tempfile.TemporaryDirectory() as root:
        subprocess.run(["tar", "x", "-C", root], input=subprocess.check_output(["git", "archive", commit]), check=True)
        subprocess.run([sys.executable, __file__, commit, root], env={**os.environ, "PYTHONPATH": root}, check=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
