"""The core as a whole: it needs only PyTorch, and each of its files has a test file here."""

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


def test_each_file_of_the_core_has_one_test_file():
    expected = {f"test_{path.stem.strip('_')}.py" for path in FOLDER.glob("*.py")}
    assert {path.name for path in Path(__file__).parent.glob("test_*.py")} == expected


def test_core_uses_only_public_names_of_torch_and_the_standard_library():
    for path in FOLDER.glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, (ast.Import, ast.ImportFrom)):
                names = [alias.name for alias in node.names]
                level = getattr(node, "level", 0)
                modules = names if isinstance(node, ast.Import) else [] if level else [node.module]
                assert level <= 1, path
                assert {name.partition(".")[0] for name in modules} <= {"torch", *sys.stdlib_module_names}, path
                assert not any(name.startswith("_") or "._" in name for name in names + modules)
            elif isinstance(node, ast.Attribute) and node.attr.startswith("_") and not node.attr.endswith("__"):
                assert ast.unparse(node.value) in ("self", "hooks", "view"), (path, node.lineno)


def test_copied_folder_trains(tmp_path, monkeypatch):
    shutil.copytree(FOLDER, tmp_path / "copied_core")
    monkeypatch.syspath_prepend(tmp_path)
    copied = importlib.import_module("copied_core")
    expected = core.train(make_model(), loss, make_batches(), core.sync_sgd, workers=2)
    assert_equal_weights(copied.train(make_model(), loss, make_batches(), copied.sync_sgd, workers=2), expected)
