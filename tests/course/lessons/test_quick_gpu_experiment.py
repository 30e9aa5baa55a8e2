"""Tests for the notebook that compares methods on a user's own model."""

import csv
import json
import os

import pytest
from torchvision.transforms.functional import to_pil_image

import minilayup as lu
from minilayup.data import load_fashion_mnist
from tests.course.lessons.lessons import ROOT
from tests.course.lessons.lint import lint_cell
from tests.course.lessons.test_lesson_notebooks import RESOURCE_CHECK, run_cell

nbformat = pytest.importorskip("nbformat")
PATH = ROOT / "notebooks" / "quick_gpu_experiment.ipynb"

CUSTOM_MODEL = """
import torch
from torch import nn

import minilayup as lu


class Pairs(torch.utils.data.Dataset):
    def __init__(self, size):
        self.x = torch.randn(size, 3, generator=torch.Generator().manual_seed(size))

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return {"x": self.x[index], "sum": self.x[index].sum()}


def Model():
    return nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 1))


def loss(model, batch):
    return (model(batch["x"])[:, 0] - batch["sum"]).square().mean()


train = torch.utils.data.DataLoader(Pairs(400), shuffle=True, num_workers=1, collate_fn=lambda items: collate(items))
test, accuracy, collate = Pairs(100), None, torch.utils.data.default_collate
"""


def test_notebook_is_valid_and_passes_lint():
    document = json.loads(PATH.read_text("utf-8"))
    nbformat.validate(nbformat.read(PATH, as_version=4))
    assert [problem for cell in document["cells"] for problem in lint_cell(cell)] == []
    assert document["metadata"]["kernelspec"]["name"] == "python3"
    assert "widgets" not in document["metadata"]
    code_ids = [cell["id"] for cell in document["cells"] if cell["cell_type"] == "code"]
    assert code_ids == ["install", "yours", "settings", "compare", "results", "save"]


def write_jpeg_files(folder):
    for split, (images, labels) in zip(("train", "test"), load_fashion_mnist()):
        pixels = ((images - images.min()) / (images.max() - images.min()) * 255).byte()
        for index in range(500 if split == "train" else 100):
            path = folder / split / str(labels[index].item()) / f"{index}.jpg"
            path.parent.mkdir(parents=True, exist_ok=True)
            to_pil_image(pixels[index]).resize((40, 40)).save(path)


@pytest.mark.slow
@pytest.mark.parametrize("has_images", [False, pytest.param(True, marks=pytest.mark.exhaustive)])
def test_notebook_runs_with_default_and_custom_model(has_images, tmp_path, forked_kernels):
    nbclient = pytest.importorskip("nbclient")
    document = nbformat.read(PATH, as_version=4)
    code = {cell.id: cell for cell in document.cells if cell.cell_type == "code"}
    if has_images:
        write_jpeg_files(tmp_path / "images")
        code["yours"].source = code["yours"].source.replace("images = None", "images = 'images'")
    client = nbclient.NotebookClient(document, timeout=120, resources={"metadata": {"path": str(tmp_path)}})
    with client.setup_kernel(env={**os.environ, "MINILAYUP_FAST": "1"}):
        for metric in ("accuracy", "loss"):
            for cell in code.values():
                run_cell(client, cell)
            assert "2 workers on c" in code["settings"].outputs[0].text
            plot, table = (output.data["text/html"] for output in code["results"].outputs)
            assert (
                f'role="img" aria-label="my model, 2,000 samples, stragglers: {{1: 3.0}}. Test {metric} against' in plot
            )
            assert all(name in table for name in ("DDP", "synchronous SGD", "Hogwild!", "PD-ASGD", "LayUp", metric))
            rows = list(csv.DictReader((tmp_path / "runs" / "my_race.csv").open()))
            assert len(rows) == 5
            assert all(float(row[metric]) >= 0 for row in rows)
            assert "LayUp(probability=1.0) on my model" in code["save"].outputs[-1].text
            code["yours"].source = CUSTOM_MODEL
        run_cell(client, nbformat.v4.new_code_cell(RESOURCE_CHECK))

    with pytest.raises(lu.ArgumentError, match="task="):
        lu.resume(tmp_path / "runs" / "my_layup.run", samples=10_000)
