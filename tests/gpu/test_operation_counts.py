"""Tests for the benchmark of GPU operations per training step."""

import pytest
import torch
from gpus import IS_SIMULATED

from minilayup.experiments.benchmarks.operations import METHODS, log_operations, measure_operations
from tests.experiments.benchmarks.tiny import shrink_benchmarks


def test_only_operations_that_launch_work_are_logged(device):
    tensors = [torch.ones(4, device=device) for _ in range(3)]
    names = []
    with log_operations(names):
        torch.ones(4).add_(1)
        torch.empty_like(tensors[0]).view(2, 2).mul_(2)
        torch._foreach_add_(tensors, 1)
    assert [name.partition(".")[0] for name in names] == ["mul_", "_foreach_add_"]


@pytest.mark.parametrize("method", METHODS)
def test_training_threads_are_counted(method, monkeypatch):
    shrink_benchmarks(monkeypatch)
    result = measure_operations(method, pairs=1)
    assert result.median >= 11  # The matrix products of an MLP with four layers.
    assert ("simulated" in result.what) == IS_SIMULATED
