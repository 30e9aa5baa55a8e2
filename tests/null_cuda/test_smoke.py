"""The only test of the real ``torch.cuda`` code. Its kernels do nothing, so it checks no values and no speed."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from . import build

MAX_CALLS = {"core": 2_500, "default": 3_800, "fast": 1_500}  # Python calls per ResNet-18 step.
MAX_CALLS_WITH_GRAPHS = {"default graphs": 3_100, "fast graphs": 720, "sync graphs": 650}
MAX_LAUNCHES_WITH_GRAPHS = {"default graphs": 470, "fast graphs": 120, "sync graphs": 15}


@pytest.mark.slow
def test_both_drivers_and_a_custom_loop_run_on_cuda(tmp_path):
    if obstacle := build.find_obstacle():
        pytest.skip(obstacle)
    environment = {
        **os.environ,
        "LD_PRELOAD": str(build.build(tmp_path)),
        "TORCH_DEVICE_BACKEND_AUTOLOAD": "0",  # The simulated GPUs would replace CUDA as the accelerator.
    }
    command = [sys.executable, "-m", "tests.null_cuda.smoke"]
    report = json.loads(subprocess.check_output(command, env=environment, cwd=Path(__file__).parents[2]))

    assert report["contexts"] == [False, True]  # Training on the second GPU takes no memory on the first.
    assert report["merges"] == [6, 6]
    for name, limit in MAX_CALLS.items():
        assert 1_000 < report["counts"][name]["calls"] <= limit, name
    launches = {name: counts["launches"] for name, counts in report["counts"].items()}
    assert 400 < launches["fast"] <= launches["ddp"] < launches["default"]
    for name, limit in MAX_CALLS_WITH_GRAPHS.items():
        assert 200 < report["counts"][name]["calls"] <= limit, name
        assert 2 < launches[name] <= MAX_LAUNCHES_WITH_GRAPHS[name], name
    (message, reserved), (_, reserved_later) = report["refusals"]
    assert "synchronization" in message
    assert reserved_later <= reserved

    assert report["cache"] < 0.5  # Of the 1 GiB that a batch takes.
    assert report["moved"] == []
    assert report["pinned"] == pytest.approx([1] * 4, abs=0.1)  # With three peers each.
    assert report["pinned replies"] == 1
