"""The notebook for one's own model: it runs as it stands, with another model put in, and leaves files that can be read.

Both in one kernel, which takes most of the time.
"""

from __future__ import annotations

import csv
import json
import os

import pytest

import minilayup as lu
from minilayup.course import notebook
from tests.course.lessons.lessons import ROOT
from tests.course.lessons.test_notebooks import LEFT, run

nbformat = pytest.importorskip("nbformat")
PATH = ROOT / "notebooks" / "quick_gpu_experiment.ipynb"

ANOTHER = """
import torch
from torch import nn

import minilayup as lu


class Pairs(torch.utils.data.Dataset):
    def __init__(self, rows):
        self.x = torch.randn(rows, 3, generator=torch.Generator().manual_seed(rows))

    def __len__(self):
        return len(self.x)

    def __getitem__(self, row):
        return {"x": self.x[row], "sum": self.x[row].sum()}


def Model():
    return nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 1))


def loss(model, batch):
    return (model(batch["x"])[:, 0] - batch["sum"]).square().mean()


train, test, accuracy = Pairs(400), Pairs(100), None
"""


def test_it_is_kept_as_the_lessons_are():
    book = json.loads(PATH.read_text("utf-8"))
    nbformat.validate(nbformat.read(PATH, as_version=4))
    assert [fault for cell in book["cells"] for fault in notebook.cell_faults(cell)] == []
    assert book["metadata"]["kernelspec"]["name"] == "python3" and "widgets" not in book["metadata"]
    assert [cell["id"] for cell in book["cells"] if cell["cell_type"] == "code"] == [
        "yours", "settings", "compare", "results", "save",
    ]  # fmt: skip


def test_it_runs_as_it_stands_and_with_another_model(tmp_path):
    nbclient = pytest.importorskip("nbclient")
    book = nbformat.read(PATH, as_version=4)
    code = {cell.id: cell for cell in book.cells if cell.cell_type == "code"}
    client = nbclient.NotebookClient(book, timeout=120, resources={"metadata": {"path": str(tmp_path)}})
    with client.setup_kernel(env={**os.environ, "MINILAYUP_FAST": "1"}):
        for metric in ("accuracy", "loss"):
            for cell in code.values():
                run(client, cell)
            assert "2 workers on c" in code["settings"].outputs[0].text
            picture, table = (output.data["text/html"] for output in code["results"].outputs)
            assert (
                f'role="img" aria-label="my model, 2,000 samples, all equal. {metric.capitalize()} against' in picture
            )
            assert all(name in table for name in ("one worker", "synchronous SGD", "Hogwild!", "LayUp", metric))
            rows = list(csv.DictReader((tmp_path / "runs" / "my_race.csv").open()))
            assert len(rows) == 4 and all(float(row[metric]) >= 0 for row in rows)
            assert "LayUp() on my model" in code["save"].outputs[-1].text
            code["yours"].source = ANOTHER
        run(client, nbformat.v4.new_code_cell(LEFT))
    with pytest.raises(lu.ArgumentError, match="give it again, as task="):
        lu.resume(tmp_path / "runs" / "my_layup.run", samples=10_000)
