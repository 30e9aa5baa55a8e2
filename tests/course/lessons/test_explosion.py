"""The plot of lesson 09, and the changes that its text suggests, show what the text says."""

from inspect import getsource
from pathlib import Path

import nbformat
import pytest

import minilayup as lu


@pytest.mark.exhaustive
def test_layup_explodes_only_with_gossip_live_weights_and_no_clipping():
    notebook = nbformat.read(Path(__file__).parents[3] / "notebooks" / "09_layup.ipynb", 4)
    names = {}
    for cell in notebook.cells:
        if cell.id in ("setup", "explosion"):
            exec(cell.source, names)
    largest = {line.get_label(): max(line.get_ydata()) for line in names["axes"].lines}

    stashed = getsource(lu.core.layup).replace("], on_layer)", '], on_layer, weights="stashed")')
    exec(stashed, names)
    for label, method in {
        "live": lu.FromCore(lu.core.layup, workers=8),
        "stashed": lu.FromCore(names["layup"], workers=8),
        "one-way": lu.LayUp(8, probability=1.0, exchange="push-sum"),
    }.items():
        largest[label] = max(names["track_largest_weight"](method)[1])
    largest["autocast"] = max(names["track_largest_weight"](names["eight"], autocast="bfloat16")[1])

    assert min(largest["LayUp"], largest["live"]) > 1e3
    assert largest["one-way"] > 100
    for label in ("LayUp without gossip", "LayUp with clipping", "DDP", "stashed", "autocast"):
        assert 1 < largest[label] < 10
