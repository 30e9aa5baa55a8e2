"""A hash of the library code that a training run depends on, for use in cache keys.

The hash covers syntax trees, so editing comments, docstrings or formatting does not invalidate cached runs.
"""

from __future__ import annotations

import ast
import hashlib
import threading
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

PACKAGE = Path(__file__).parents[1]

# These files import every method, but a run depends on only one. They are not hashed. Instead, each name imported from
# them is traced to the file that defines it.
INDEX_FILES = ("__init__.py", "methods/__init__.py")
_PARSE_LOCK = threading.Lock()  # In some versions of Python 3.11, concurrent calls of `ast.parse` raise SystemError.


class _Import(NamedTuple):
    """One imported name: ``from module import name as alias``. The module is a path without a suffix."""

    module: Path
    name: str
    alias: str


class _Source(NamedTuple):
    """The hash of a source file's code, and the file's imports from this library."""

    digest: bytes
    imports: list[_Import]


@cache
def hash_sources(method: str) -> str:
    """Return one hash of all library code needed to train the method that the file ``method`` defines."""
    digests = [_parse(path).digest for path in sorted(find_dependencies(Path(method)))]
    return hashlib.sha256(b"".join(digests)).hexdigest()


def find_dependencies(method: Path) -> set[Path]:
    """Return a method's file, the file of `train` and every library file that they import, transitively."""
    dependencies = set()
    pending = [method, PACKAGE / "train.py"]
    while pending:
        path = pending.pop()
        if path not in dependencies:
            dependencies.add(path)
            pending += find_imports(path)
    return dependencies


@cache
def find_imports(path: Path) -> list[Path]:
    """Return the library files that a file imports directly, including imports inside functions."""
    return [file for entry in _parse(path).imports for file in _resolve(entry.module, entry.name)]


def _resolve(module: Path, name: str) -> Iterator[Path]:
    """Yield the files that provide ``from module import name``."""
    init = module / "__init__.py"
    if not init.is_file():
        if module.with_suffix(".py").is_file():
            yield module.with_suffix(".py")
        return

    if name != "*":
        yield from _resolve(module / name, "*")  # The name may be a submodule.
    if init.relative_to(PACKAGE).as_posix() not in INDEX_FILES:
        yield init
        return

    for export in _parse(init).imports:
        if export.name == "*":
            yield from _resolve(export.module, name)
        elif name in (export.alias, "*") and (export.module, export.name) != (module, name):
            yield from _resolve(export.module, export.name)


@cache
def _parse(path: Path) -> _Source:
    """Hash a file's syntax tree without its docstrings, and collect its imports from this library."""
    with _PARSE_LOCK:
        tree = ast.parse(path.read_bytes())
    imports: list[_Import] = []
    pending: list[ast.AST] = [tree]
    while pending:  # Unlike `ast.walk`, this skips expressions, which are most of the tree.
        node = pending.pop()
        imports += _list_imports(node, path)
        for field in ("body", "orelse", "finalbody", "handlers", "cases"):
            block = getattr(node, field, [])
            block[:] = [statement for statement in block if not _is_noop(statement)]
            pending += block
    return _Source(hashlib.sha256(ast.dump(tree).encode()).digest(), imports)


def _is_noop(node: ast.AST) -> bool:
    """Return whether a statement is a docstring, ``...`` or ``pass``."""
    return isinstance(node, ast.Pass) or (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant))


def _list_imports(node: ast.AST, path: Path) -> Iterator[_Import]:
    """Yield the names that a statement in the file ``path`` imports from this library."""
    if not isinstance(node, (ast.Import, ast.ImportFrom)):
        return
    for alias in node.names:
        if isinstance(node, ast.Import):
            module = PACKAGE.parent.joinpath(*alias.name.split("."))
            name = "*"
        else:
            base = path.parents[node.level - 1] if node.level else PACKAGE.parent
            module = base.joinpath(*(node.module or "").split("."))
            name = alias.name
        if module.is_relative_to(PACKAGE):
            yield _Import(module, name, alias=alias.asname or alias.name)
