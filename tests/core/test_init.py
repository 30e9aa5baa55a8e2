"""The core as a whole: it needs only PyTorch, and can be copied into another project."""

import ast
import importlib
import shutil
import sys
from pathlib import Path

from core_cases import (
    assert_equal_weights,
    loss,
    make_batches,
    make_model,
)

from minilayup import core

FOLDER = Path(core.__file__).parent


def test_core_imports_only_torch_and_the_standard_library():
    for path in FOLDER.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.ImportFrom) and node.level:
                assert node.level <= len(path.relative_to(FOLDER).parts), path
            elif isinstance(node, (ast.Import, ast.ImportFrom)):
                modules = [alias.name for alias in node.names] if isinstance(node, ast.Import) else [node.module]
                assert {name.partition(".")[0] for name in modules} <= {"torch", *sys.stdlib_module_names}, path


def test_copied_folder_trains(tmp_path, monkeypatch):
    shutil.copytree(FOLDER, tmp_path / "copied_core")
    monkeypatch.syspath_prepend(tmp_path)
    copied = importlib.import_module("copied_core")
    expected = core.train(make_model(), loss, make_batches(), core.sync_sgd, workers=2)
    assert_equal_weights(copied.train(make_model(), loss, make_batches(), copied.sync_sgd, workers=2), expected)
