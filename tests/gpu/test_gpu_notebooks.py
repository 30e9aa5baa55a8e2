"""The notebooks that use GPUs run from start to finish with one GPU and with two."""

import os
from pathlib import Path

import pytest
from gpus import DEVICE_TYPE, simulated_only

nbformat = pytest.importorskip("nbformat")
nbclient = pytest.importorskip("nbclient")
NOTEBOOKS = Path(__file__).parents[2] / "notebooks"


@simulated_only
@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize(
    ("name", "expected"), [("quick_gpu_experiment", "2 workers on "), ("10_gpu_lab", "ON A GPU, ")]
)
def test_notebook_runs_on_the_available_gpus(name, expected, count, tmp_path):
    notebook = nbformat.read(NOTEBOOKS / f"{name}.ipynb", as_version=4)
    client = nbclient.NotebookClient(notebook, timeout=200, resources={"metadata": {"path": str(tmp_path)}})
    with client.setup_kernel(env={**os.environ, "MINILAYUP_FAST": "1", "PRETEND_GPUS": str(count)}):
        for index, cell in enumerate(notebook.cells):
            client.execute_cell(cell, index)
    printed = "".join(out.get("text", "") for cell in notebook.cells for out in cell.get("outputs", []))
    assert expected in printed
    assert f"{DEVICE_TYPE}:{count - 1}" in printed
    assert f"{DEVICE_TYPE}:{count}" not in printed
