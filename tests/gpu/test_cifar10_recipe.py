"""``bench/cifar10.py`` on GPUs, with generated images."""

import cifar10
import pytest
from generated_data import write_image_folders
from gpus import TWO_GPUS, two_gpus

import minilayup as lu

# One step per worker leaves no warm-up, so at the recipe's rate LayUp explodes if gossip arrives within that step.
SHORT_RUN = ["--gpu", "--epochs", "1", "--lr", "1e-4"]


@pytest.mark.ci_cases("layup-one-way-2")
@two_gpus
@pytest.mark.parametrize(("method", "replicas"), [("pd-asgd", 1), ("ddp", 2), ("layup", 2), ("layup-one-way", 2)])
def test_resnet18_trains_in_wall_clock_time(method, replicas, tmp_path, monkeypatch):
    write_image_folders(tmp_path, count=2, size=4)
    monkeypatch.setattr(lu, "gpus", lambda: TWO_GPUS)

    result = cifar10.main([method, *SHORT_RUN, "--batch-size", "10", "--data", str(tmp_path), "--out", str(tmp_path)])
    assert (result.unit, result.samples) == ("s", 20)
    assert result.settings["cuda_graphs"]
    assert result.settings["devices"] == TWO_GPUS[:replicas]
    assert sum(parameter.numel() for parameter in result.model.parameters()) == 11_173_962
    assert (result.bytes_put > 0) == (replicas > 1)


@pytest.mark.parametrize("method", ["ddp", "layup"])
def test_workers_share_one_gpu_in_threads(method, tmp_path, monkeypatch):
    write_image_folders(tmp_path, count=2, size=4)
    monkeypatch.setattr(lu, "gpus", lambda: TWO_GPUS[:1])

    words = [method, *SHORT_RUN, "--model", "resnet20", "--workers", "4", "--batch-size", "5"]
    result = cifar10.main([*words, "--data", str(tmp_path), "--out", str(tmp_path)])
    assert (result.workers, result.samples) == (4, 20)
    assert result.settings["engine"].startswith("Threads")
