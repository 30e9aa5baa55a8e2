"""Every kind of child process computes with the caller's PyTorch settings, as threads do."""

import warnings
from functools import partial

import pytest
import torch
from torch import nn

import minilayup as lu
from minilayup.experiments import parallel
from minilayup.host.torch_settings import get_torch_settings, set_torch_settings

CHANGES = [
    "torch.set_float32_matmul_precision('medium'); cudnn.allow_tf32 = False; cudnn.deterministic = True",
    "matmul.allow_tf32 = True; cudnn.enabled = False; torch.backends.cuda.enable_flash_sdp(False)",
    "matmul.fp32_precision = 'tf32'; cudnn.conv.fp32_precision = 'ieee'; matmul.allow_fp16_accumulation = True",
    "torch.backends.fp32_precision = 'tf32'; cudnn.rnn.fp32_precision = 'ieee'",
    "torch.set_float32_matmul_precision('high'); cudnn.fp32_precision = 'ieee'; torch.set_deterministic_debug_mode(1)",
]


def change(code):
    exec(code, {"torch": torch, "cudnn": torch.backends.cudnn, "matmul": torch.backends.cuda.matmul})
    return get_torch_settings()


def adopt(settings):
    warnings.simplefilter("error")
    set_torch_settings(settings)
    return get_torch_settings()


@pytest.mark.sampled
@pytest.mark.parametrize("code", CHANGES, ids=range(len(CHANGES)))
def test_old_and_new_interfaces_carry_over(code):
    (settings,) = lu.launch(change, 1, code)  # PyTorch cannot undo every change, so this process makes none.
    assert settings != get_torch_settings()
    assert lu.launch(adopt, 1, settings) == [settings]


def read():
    return (
        torch.backends.cuda.matmul.fp32_precision,
        torch.backends.cudnn.benchmark,
        torch.are_deterministic_algorithms_enabled(),
        torch.get_default_dtype(),
    )


def check_and_compute_loss(expected, model, batch):
    assert read() == expected
    return lu.tasks.classification_loss(model, batch)


def read_in_pool(path):
    return parallel.load_in_pool(path)()


@pytest.fixture
def expected():
    before = get_torch_settings()
    torch.set_float32_matmul_precision("high")
    torch.backends.cudnn.benchmark = True
    torch.set_deterministic_debug_mode("error")
    torch.set_default_dtype(torch.float64)
    yield "tf32", True, True, torch.float64
    set_torch_settings(before)
    assert get_torch_settings() == before


def test_process_engine(expected):
    data = torch.ones(64, 4), torch.arange(64) % 2
    task = lu.Task(nn.Linear(4, 2), data, data, partial(check_and_compute_loss, expected))
    assert lu.train(task, lu.LayUp(2), samples=256, engine="processes", progress=False).samples == 256


def test_launch(expected):
    assert lu.launch(read, 2) == [expected] * 2


def test_pool_of_a_comparison(expected, tmp_path):
    parallel.save_for_pool(read, tmp_path / "job")
    assert list(parallel.map_in_processes(read_in_pool, [tmp_path / "job"])) == [(0, expected)]
