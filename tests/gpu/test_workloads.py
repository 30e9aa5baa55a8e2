"""The papers' workloads on GPUs, with tiny generated datasets."""

import json
from dataclasses import replace

import pytest
import torch
from generated_data import make_reviews, write_cifar, write_imdb
from gpus import IS_SIMULATED, ONE_GPU, TWO_GPUS, two_gpus
from typer.testing import CliRunner

import minilayup as lu
from minilayup.cli import app
from minilayup.data import imdb
from minilayup.experiments.paper.workloads import WORKLOADS


@pytest.fixture
def reviews(tmp_path, monkeypatch):
    monkeypatch.setattr(imdb, "LENGTH", 6)
    monkeypatch.setattr("minilayup.tasks.VOCABULARY", 16)
    monkeypatch.setenv("MINILAYUP_DATA", str(tmp_path))
    write_imdb(tmp_path, make_reviews(count=32))


@pytest.mark.usefixtures("reviews", "no_tf32")
def test_lstm_trains_as_on_the_cpu():
    options = {"samples": 16, "batch_size": 4, "lr": 0.5, "evaluate_every": 999, "progress": False}
    cpu, gpu = (lu.train(lu.tasks.imdb("small-lstm"), lu.SGD("layer"), devices=on, **options) for on in (None, ONE_GPU))
    torch.testing.assert_close(gpu.model.cpu().state_dict(), cpu.model.state_dict(), atol=1e-4, rtol=1e-3)


@pytest.mark.exhaustive
@two_gpus
def test_resnet50_gossips_between_two_gpus(tmp_path, monkeypatch):
    write_cifar(tmp_path, monkeypatch, count=2)
    task = lu.tasks.cifar10("resnet50", folder=tmp_path, augment=True)
    options = {"samples": 4, "batch_size": 2, "lr": 1e-3, "evaluate_every": 999, "score_worker0": False}
    result = lu.train(task, lu.LayUp(2, probability=1.0), devices=TWO_GPUS, progress=False, **options)
    assert result.merges == 2 * 2 * len(result.trace.layers)
    assert 0 <= result.score <= 1


@pytest.mark.exhaustive
@two_gpus
@pytest.mark.usefixtures("reviews")
def test_paper_preset_fills_only_the_rows_that_it_ran(tmp_path, monkeypatch):
    workload = WORKLOADS["lstm-imdb"]
    monkeypatch.setitem(WORKLOADS, "lstm-imdb", replace(workload, protocol=replace(workload.protocol, seed_sets=1)))
    arguments = ["compare", "--preset", "paper", "--device", "gpu", "--workload", "lstm-imdb", "--seeds", 2]
    arguments += ["--configurations", 1, "--samples", 128, "--out", tmp_path, "--cache", tmp_path / "cache"]
    outcome = CliRunner().invoke(app, list(map(str, arguments)), catch_exceptions=False)
    assert outcome.exit_code == 0, outcome.output

    rows = json.loads((tmp_path / "claims.json").read_text(encoding="utf-8"))["lstm-imdb"]["rows"]
    assert [row["claim"] for row in rows] == ["workloads", "workloads", "mfu"] * 2
    assert all((row["verdict"] == "not run on GPUs") == IS_SIMULATED for row in rows)
    assert all(("simulated GPUs" in row["ours"]) == IS_SIMULATED for row in rows)
    assert "on CIFAR-10 |" not in (tmp_path / "claims.md").read_text(encoding="utf-8")
