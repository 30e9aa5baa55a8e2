"""A hash of the library code that a training run can depend on, for use in cache keys.

The hash covers syntax trees, so editing comments, docstrings or formatting does not invalidate cached runs.
"""

import ast
import hashlib
from functools import cache
from pathlib import Path

PACKAGE = Path(__file__).parents[1]

# The folders above `train`, from the lowest to the highest. Code imports nothing from a folder above its own.
UPPER_FOLDERS = ("experiments", "course", "commands")


def hash_sources(file: Path) -> str:
    """Return one hash of all library code that can run when an object from ``file`` is used in training."""
    return hashlib.sha256(b"".join(map(_hash_code, find_dependencies(file)))).hexdigest()


@cache
def find_dependencies(file: Path) -> list[Path]:
    """Return the package's source files, except for those in the upper folders that ``file`` cannot import from."""
    folder = _get_folder(file)
    above = UPPER_FOLDERS[UPPER_FOLDERS.index(folder) + 1 :] if folder in UPPER_FOLDERS else UPPER_FOLDERS
    sources = PACKAGE.rglob("[!.]*.py")  # Editors keep locks and backups in hidden files.
    return sorted(path for path in sources if _get_folder(path) not in above)


def _get_folder(path: Path) -> str:
    return path.relative_to(PACKAGE).parts[0]


@cache
def _hash_code(path: Path) -> bytes:
    """Hash a file's syntax tree without its docstrings."""
    tree = ast.parse(path.read_bytes())
    pending: list[ast.AST] = [tree]
    while pending:  # Unlike `ast.walk`, this skips expressions, which are most of the tree.
        node = pending.pop()
        for field in ("body", "orelse", "finalbody", "handlers", "cases"):
            block = getattr(node, field, [])
            block[:] = [statement for statement in block if not _is_noop(statement)]
            pending += block
    return hashlib.sha256(ast.dump(tree).encode()).digest()


def _is_noop(node: ast.AST) -> bool:
    """Return whether a statement is a docstring, ``...`` or ``pass``."""
    return isinstance(node, ast.Pass) or (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant))
