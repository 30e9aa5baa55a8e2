"""Every entry point rejects a second thread or process on Apple's GPU, before it touches the device."""

import sys
from unittest.mock import Mock

import pytest
import torch
from torch import nn
from typer.testing import CliRunner

import minilayup as lu
from minilayup.cli import app
from minilayup.data.batches import upload

MESSAGE = "'mps' does not support"
OPTIONS = {"samples": 64, "batch_size": 8, "progress": False}


@pytest.mark.parametrize(
    ("method", "engine"),
    [(lu.LayUp(2), "threads"), (lu.PDASGD(), "threads"), (lu.SGD(), "processes"), (lu.SGD(), "torchrun")],
)
def test_train(method, engine):
    with pytest.raises(lu.ArgumentError, match=MESSAGE):
        lu.train(lu.tasks.quadratic(), method, engine=engine, devices=["mps"], **OPTIONS)


def test_resume(tmp_path):
    lu.train(lu.tasks.quadratic(), lu.LayUp(2), save=tmp_path / "run.pt", **OPTIONS)
    with pytest.raises(lu.ArgumentError, match=MESSAGE):
        lu.resume(tmp_path / "run.pt", samples=128, devices=["mps"])


def test_custom_loop(monkeypatch):
    monkeypatch.setattr(sys.modules[lu.layup.__module__], "device_of", lambda model: torch.device("mps", 0))
    with pytest.raises(lu.ArgumentError, match=MESSAGE):
        lu.layup(nn.Linear(2, 2))


@pytest.mark.parametrize("command", ["train layup", "train sgd --engine processes", "race"])
def test_command_line(command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(app, [*command.split(), "--device", "mps"])
    assert result.exit_code != 0
    assert MESSAGE in " ".join(result.output.split())


@pytest.mark.parametrize(("device", "non_blocking"), [("mps", False), ("cpu", False), ("cuda", True)])
def test_temporary_tensors_are_copied_asynchronously_only_to_cuda(device, non_blocking):
    tensor = Mock()
    upload(tensor, torch.device(device))
    tensor.to.assert_called_once_with(torch.device(device), non_blocking=non_blocking)
