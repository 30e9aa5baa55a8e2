"""The presets "paper" and "scale", on a tiny task."""

import csv
import json
import subprocess
import sys
from dataclasses import replace
from functools import cache, partial

import numpy as np
import pytest
from typer.testing import CliRunner

from minilayup.cli import app
from minilayup.course.resources import stored
from minilayup.experiments import trials
from minilayup.experiments.paper import regimes, report, rows, scaling, setting
from minilayup.experiments.paper.claims import CLAIMS
from tests.experiments.tiny_task import make_tiny_task

SHORT = ("--seeds", 2, "--samples", 256, "--configurations", 1, "--target", 0.6)


@pytest.fixture
def invoke(tmp_path, monkeypatch):
    get_task = cache(partial(make_tiny_task, samples=2048))
    for module in (setting, rows, scaling):
        monkeypatch.setattr(module, "get_task", get_task)
    monkeypatch.setattr(trials, "_compute_in_processes", lambda *_: iter(()))

    def run(*arguments):
        folders = ["--out", tmp_path / "out", "--cache", tmp_path / "cache"]
        return CliRunner().invoke(app, list(map(str, ["compare", *arguments, *folders])), catch_exceptions=False)

    return run


@pytest.mark.exhaustive
def test_paper_preset_gives_every_claim_a_verdict_and_resumes(invoke, tmp_path, monkeypatch):
    monkeypatch.setattr(rows, "profile_resnet50", lambda: np.array([(1e6, 1, 2, 0)] * 2))
    monkeypatch.setattr(
        "minilayup.commands.presets.PROTOCOL", replace(rows.PROTOCOL, tuning_seeds=(100,), final_seeds=())
    )
    first = invoke("--preset", "paper", *SHORT)
    assert first.exit_code == 0, first.output
    with (tmp_path / "out" / "claims.csv").open(encoding="utf-8") as file:
        table = list(csv.DictReader(file))
    untested = {claim.text for claim in CLAIMS.values()} - {row["claim"] for row in table}
    assert untested == {CLAIMS[key].text for key in ("control", "workloads", "mfu")}  # The last two need GPUs.
    keys = [row["key"] for row in json.loads((tmp_path / "out" / "claims.json").read_bytes())["simulated"]["rows"]]
    assert keys == [row["key"] for row in stored("claims")["simulated"]["rows"]]
    assert "refut" not in first.stdout

    monkeypatch.setattr(trials, "compute_entry", None)
    assert invoke("--preset", "paper", *SHORT).stdout == first.stdout


@pytest.mark.slow
def test_scale_preset_draws_both_figures(invoke, tmp_path, monkeypatch):
    monkeypatch.setattr(regimes, "SLOWDOWNS", (10.0,))
    monkeypatch.setattr(regimes, "ALL_REDUCE_STEPS", (0.5,))
    assert invoke("--preset", "scale", "--workers", 5, *SHORT).exit_code == 0
    scale = json.loads((tmp_path / "out" / "scale.json").read_text(encoding="utf-8"))
    assert sorted({point["workers"] for point in scale["scaling"]}) == [2, 4, 5]
    assert all((point["drift"] < 1e-10) == (point["method"] == "DDP") for point in scale["scaling"])
    assert scale["regimes"][0]["fastest"] in (tmp_path / "out" / "regimes.svg").read_text(encoding="utf-8")
    assert "Mean drift" in (tmp_path / "out" / "scaling.svg").read_text(encoding="utf-8")


@pytest.mark.parametrize(
    "arguments, message",
    [
        (("--preset", "paper", "--slow", 0), "Omit --slow"),
        (("--preset", "paper", "--seeds", 1), "seeds"),
        (("--preset", "paper", "--workers", 8), "Add --device gpu"),
        (("--preset", "paper", "--workload", "vgg"), "workload"),
        (("--preset", "paper", "--workload", "lstm-imdb"), "IMDb is not in"),
        (("--preset", "scale", "--device", "gpu"), "Omit --device"),
        (("layup", "--device", "gpu"), "Only --preset paper takes --device"),
        (("layup", "--cuda-graphs"), "Only --preset paper takes --cuda-graphs"),
        (("--preset", "scale", "--cuda-graphs"), "Omit --cuda-graphs"),
        (("--preset", "paper", "--cuda-graphs"), "--cuda-graphs needs GPUs"),
    ],
)
def test_invalid_options_are_rejected(invoke, arguments, message):
    result = invoke(*arguments)
    assert result.exit_code == 2
    assert message in result.stderr


def test_table_of_an_earlier_release_opens(tmp_path):
    row = {"claim": "control", "ours": "old row", "ratio": "–", "megabytes": "–", "verdict": "faster", "interval": None}
    (tmp_path / "claims.json").write_text(
        json.dumps({"simulated": {"rows": [row], "protocol": "", "measurements": []}})
    )
    assert "old row" in report.render_report(report.read_parts(tmp_path))


def test_foreign_claims_file_is_not_overwritten(invoke, tmp_path):
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "claims.json").write_text("[1]")
    assert "is not a claims table" in invoke("--preset", "paper").stderr
    assert (tmp_path / "out" / "claims.json").read_text() == "[1]"


@pytest.mark.exhaustive
@pytest.mark.skipif(sys.platform != "linux", reason="reads the peak memory from /proc")
def test_each_of_1024_workers_adds_at_most_640_kilobytes():
    """A worker takes 610 kB. The memory of the process itself depends on the CPU, so a small run subtracts it."""
    script = (
        "import minilayup as lu\n"
        "task = lu.tasks.fashion_mnist('small-mlp')\n"
        "for workers in (2, 1024):\n"
        "    lu.train(task, lu.LayUp(workers), samples=workers * 64, batch_size=32, engine='virtual', progress=False)\n"
        "    print(open('/proc/self/status').read().split('VmHWM:')[1].split()[0])"
    )
    small, large = map(int, subprocess.check_output([sys.executable, "-c", script]).split())
    assert (large - small) / 1024 <= 640
