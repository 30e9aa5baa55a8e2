"""GPU discovery, validation of ``devices=``, and placement of the data."""

import pytest
import torch

import minilayup as lu
from minilayup.data import Rows
from minilayup.errors import ArgumentError
from minilayup.models import mlp
from minilayup.trainer.config.devices import check_devices, select_devices

CPU = torch.device("cpu")


def test_devices_default_to_the_cpu_and_may_repeat():
    assert check_devices(None, virtual=True) == [CPU]
    assert check_devices("cpu", virtual=True) == [CPU]
    assert check_devices(["cpu", "cpu"], virtual=False, threads=2) == [CPU, CPU]


@pytest.mark.parametrize(
    ("options", "pattern"),
    [
        ({"devices": ["cpu", "cuda:0"]}, r"devices=\['cpu', 'cuda:0'\] mixes.*CPU and a GPU"),
        ({"devices": ["cuda:0", "mps"]}, r"devices=\['cuda:0', 'mps'\] mixes"),
        ({"devices": ["mps"], "threads": 2}, r"'mps'.*2 threads.*pytorch/issues/197805.*'cpu'.*SGD\(\)"),
        ({"devices": ["cpu", "gpu"]}, "'gpu' cannot be used"),
        ({"devices": ["cpu", None]}, "None cannot be used"),
        ({"devices": []}, "empty"),
    ],
)
def test_invalid_device_lists_are_rejected(options, pattern):
    with pytest.raises(ArgumentError, match=pattern):
        check_devices(virtual=False, **options)


def test_more_devices_than_workers_are_rejected():
    with pytest.raises(ArgumentError, match="3 devices for 2 worker"):
        select_devices(["cpu"] * 3, lu.SyncSGD(2), "threads")


@pytest.mark.skipif(torch.cuda.is_available(), reason="this machine has CUDA")
def test_missing_gpu_is_rejected_with_the_reason():
    with pytest.raises(ArgumentError, match=r"'cuda:0' cannot be used.*\(.+\).*'cpu'"):
        check_devices(["cuda:0", "cuda:1"], virtual=False)


def test_gpu_without_kernels_is_rejected_and_not_listed(monkeypatch):
    def fake_ones(*size, device):
        if device.index == 0:
            return torch.zeros(1)
        raise RuntimeError("CUDA error: no kernel image is available for execution on the device\nCompile with …")

    monkeypatch.setattr(torch, "ones", fake_ones)
    with pytest.raises(ArgumentError, match=r"'cuda:1' cannot be used .*no kernels.*Turing.*another GPU.*'cpu'"):
        check_devices(["cuda:1"], virtual=False)

    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda check_available: torch.device("cuda"))
    monkeypatch.setattr(torch.accelerator, "device_count", lambda: 2)
    with pytest.warns(UserWarning, match="no kernels"):
        assert lu.gpus() == ["cpu"]  # fake_ones puts the working GPU's tensor on the CPU


def test_gpu_list_is_empty_without_an_accelerator(monkeypatch):
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda check_available: None)
    assert lu.gpus() == []


def test_samples_are_copied_to_a_device_only_once():
    meta = torch.device("meta")
    samples = Rows((torch.randn(8, 1, 28, 28), torch.arange(8)))
    moved = samples.on(meta)
    assert moved.device == meta
    assert samples.on(meta) is moved
    assert moved.on(meta) is moved
    assert samples.on(CPU).source[0].data_ptr() == samples.source[0].data_ptr()

    # Pickling omits the copies without discarding them.
    assert samples.__getstate__()["_device_copies"] == {}
    assert samples.on(meta) is moved

    task = lu.Task(mlp, samples, samples, lu.tasks.classification_loss)
    images, _ = task.batch(torch.arange(3), meta, 0, 0)
    assert images.device == meta
