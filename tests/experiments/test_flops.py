"""Tests for FLOP counts, peak rates and model FLOPs utilization."""

import math
from collections.abc import Iterator
from dataclasses import replace

import pytest
import torch

import minilayup as lu
from minilayup.errors import ArgumentError
from minilayup.experiments.flops import Flops, Peak, count_flops, measured_peak, utilisation
from tests.experiments.small_mlp import BATCH, CLASSES, INPUTS, WIDTH, make_task, train


def test_flop_count_matches_closed_form() -> None:
    """Multiplying [B, m] by [m, n] takes 2 B m n FLOPs. Backward takes two products, but one in the first layer."""
    task = make_task()
    counted = count_flops(task, task.model(), task.train.batch(torch.arange(BATCH)))
    products = [2 * BATCH * m * n for m, n in ((INPUTS, WIDTH), (WIDTH, WIDTH), (WIDTH, CLASSES))]
    assert counted == Flops(sum(products), 2 * sum(products) - products[0], tuple(products))
    assert counted.beta == counted.backward / counted.forward


@pytest.mark.slow
def test_utilization_is_achieved_rate_over_peak() -> None:
    run = train(lu.SGD(), engine="threads")
    task = make_task()
    flops = count_flops(task, task.model(), task.train.batch(torch.arange(BATCH)))
    measured = utilisation(run, task, Peak(1e9, "a round number"))
    assert measured.achieved == pytest.approx(40 * (flops.forward + flops.backward) / run.seconds)
    assert measured.mfu == measured.achieved / 1e9
    assert "GFLOP/s (a round number)" in str(measured)
    assert 0 < utilisation(run, task).mfu < 1  # Relative to this CPU's measured peak.
    with pytest.raises(ArgumentError, match=r"wall-clock.*engine='threads'"):
        utilisation(train(lu.SGD()), task)


def test_peak_is_measured_without_changing_the_thread_count() -> None:
    threads = torch.get_num_threads()
    peak = measured_peak(threads=1, size=64, repeats=2)
    assert math.isfinite(peak.rate)
    assert "64 x 64" in peak.source
    assert torch.get_num_threads() == threads


@pytest.fixture
def precisions() -> Iterator[None]:
    """Apply PyTorch's default of TF32 for convolutions only, and restore the previous settings afterward."""
    matmul = torch.backends.cuda.matmul
    conv = torch.backends.cudnn.conv
    previous_matmul = matmul.fp32_precision
    previous_conv = conv.fp32_precision
    matmul.fp32_precision = "ieee"
    conv.fp32_precision = "tf32"
    yield
    matmul.fp32_precision = previous_matmul
    conv.fp32_precision = previous_conv


@pytest.mark.slow
@pytest.mark.usefixtures("precisions")
def test_peak_follows_the_tf32_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    def get_format(task: lu.Task, **options) -> str:
        run = lu.train(task, lu.SGD(), samples=BATCH, batch_size=BATCH, progress=False, **options)
        run.settings["devices"] = ["cuda:0"]
        return utilisation(run, task).peak.source

    samples = torch.randn(64, 1, 28, 28), torch.arange(64) % 10
    cnn_task = lu.Task(lu.models.cnn, samples, samples, lu.tasks.classification_loss)
    monkeypatch.setattr(lu.experiments.flops, "measured_peak", lambda size, device, numbers: Peak(1.0, numbers))
    assert (get_format(make_task()), get_format(cnn_task)) == ("float32", "tensorfloat32")
    assert get_format(cnn_task, autocast="bfloat16") == "bfloat16"
    torch.backends.cudnn.conv.fp32_precision = "ieee"
    assert get_format(cnn_task) == "float32"
    torch.backends.cuda.matmul.fp32_precision = "tf32"
    assert get_format(make_task()) == "tensorfloat32"


@pytest.mark.usefixtures("precisions")
@pytest.mark.parametrize("numbers", ["tensorfloat32", "bfloat16"])
def test_measuring_a_peak_restores_the_precision(numbers: str) -> None:
    assert numbers in measured_peak(size=32, repeats=1, numbers=numbers).source
    assert torch.backends.cuda.matmul.fp32_precision == "ieee"


def test_flops_are_counted_without_computing_unless_the_model_needs_values() -> None:
    devices = []

    def loss(model, batch):
        devices.append(batch[0].device.type)
        return lu.tasks.classification_loss(model, batch)

    task = make_task()
    model, batch = task.model(), task.train.batch(torch.arange(BATCH))
    counted = count_flops(replace(task, loss=loss), model, batch)
    assert devices == ["meta"]
    assert count_flops(replace(task, loss=lambda *args: loss(*args) * args[1][1].max().item()), model, batch) == counted
    assert devices[1:] == ["meta", "cpu"]
    assert all(parameter.is_cpu and parameter.grad is None for parameter in model.parameters())


def test_unknown_number_format_is_rejected() -> None:
    with pytest.raises(ArgumentError, match="float16"):
        measured_peak(size=8, numbers="fp16")
