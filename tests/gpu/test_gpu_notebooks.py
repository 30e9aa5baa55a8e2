"""The cells that use GPUs run with one GPU and with two. The notebook tests in tests/course run them without a GPU."""

import os
import re
from pathlib import Path

import pytest
from gpus import DEVICE_TYPE, simulated_only

from minilayup.course.bundled import notebook
from minilayup.course.notebook import HARDWARE_PREFIX, code_cells
from tests.course.lessons.lint import METHOD_LESSONS

nbformat = pytest.importorskip("nbformat")
nbclient = pytest.importorskip("nbclient")
NOTEBOOKS = Path(__file__).parents[2] / "notebooks"

# These lessons train one replica, which is on one device.
ONE_GPU_LESSONS = ("01", "04", "05", "06", "07")

pytestmark = [simulated_only, pytest.mark.timeout(900), pytest.mark.parametrize("count", [1, 2])]


def run_groups(groups, count, folder):
    """Run groups of cells in one kernel, each in an empty namespace, and return the text that each group displayed."""
    document = nbformat.v4.new_notebook()
    client = nbclient.NotebookClient(document, timeout=300, resources={"metadata": {"path": str(folder)}})
    texts = []
    with client.setup_kernel(env={**os.environ, "MINILAYUP_FAST": "1", "PRETEND_GPUS": str(count)}):
        for sources in groups:
            outputs = []
            for source in ["%reset -f", *sources]:
                document.cells.append(nbformat.v4.new_code_cell(source))
                outputs += client.execute_cell(document.cells[-1], len(document.cells) - 1).outputs
            texts.append([output.get("text", output.get("data", {}).get("text/plain", "")) for output in outputs])
    return texts


@pytest.mark.exhaustive
def test_quick_experiment_runs_on_the_available_gpus(count, tmp_path):
    sources = [source for _, source in code_cells(NOTEBOOKS / "quick_gpu_experiment.ipynb")]
    (texts,) = run_groups([sources], count, tmp_path)
    printed = "".join(texts)
    assert "2 workers on " in printed
    assert "staleness: mean" not in printed  # The fast configuration has no trace.
    assert f"{DEVICE_TYPE}:{count - 1}" in printed
    assert f"{DEVICE_TYPE}:{count}" not in printed


@pytest.mark.ci_cases("layup-2")
@pytest.mark.parametrize("lessons", [["09"], sorted({*METHOD_LESSONS, "10"} - {"09"})], ids=["layup", "others"])
def test_lessons_train_on_the_available_gpus(lessons, count, tmp_path):
    groups = [
        [source for id, source in code_cells(notebook(lesson)) if id == "setup" or id.startswith(HARDWARE_PREFIX)]
        for lesson in lessons
    ]
    for lesson, (setup, *results) in zip(lessons, run_groups(groups, count, tmp_path), strict=True):
        assert f"Simulated GPUs: {DEVICE_TYPE}:0" in setup, lesson
        used = 1 if lesson in ONE_GPU_LESSONS else count
        printed = "".join(results)
        assert "simulated" in printed.lower(), lesson
        assert "without CUDA graphs" not in printed, lesson
        assert ("All runs used CUDA graphs" in printed) == (lesson not in ("01", "12")), lesson
        if lesson in ("02", "04", "07", "09"):
            assert "Test accuracy against time" in printed, lesson
            assert f"Measured with the wall clock on {DEVICE_TYPE}:0" in printed, lesson
        if lesson == "10":
            assert printed.count(f"'{DEVICE_TYPE}:{count - 1}']: test accuracy") == 2
            assert "LayUp, threads" in printed
            assert re.search("'LayUp, 2 workers', 'no'.*'LayUp, 2 workers', 'yes'", printed)
            assert ("LayUp, processes" in printed) == (count == 2)
        printed = printed.replace(setup.splitlines()[-1], "")  # The list of all devices, which a result may repeat.
        assert f"{DEVICE_TYPE}:{used - 1}" in printed, lesson
        assert f"{DEVICE_TYPE}:{used}" not in printed, lesson
