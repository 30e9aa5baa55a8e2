"""The plot of lesson 09 shows what its text says."""

from pathlib import Path

import nbformat
import pytest


@pytest.mark.slow
def test_layup_explodes_but_not_with_clipping_or_exact_gradients():
    notebook = nbformat.read(Path(__file__).parents[3] / "notebooks" / "09_layup.ipynb", 4)
    names = {}
    for cell in notebook.cells:
        if cell.id in ("setup", "explosion"):
            exec(cell.source, names)
    largest = {line.get_label(): max(line.get_ydata()) for line in names["axes"].lines}
    assert largest["LayUp"] > 1e3
    assert 1 < largest["LayUp with clipping"] < 10
    assert 1 < largest["DDP"] < 10
