"""The process and torchrun engines on GPUs: agreement with the CPU, and no leaked memory."""

import gc

import pytest
import torch
from gpus import (
    LEARNING,
    MULTIPROCESS_METHODS,
    ONE_GPU,
    OPTIONS,
    engines,
    gpu,
    placements,
    simulated_only,
    skip_unsupported_ddp,
    small_task,
)
from ranks import outcome
from torch import nn
from torch.nn.utils import parameters_to_vector

import minilayup as lu
from minilayup.runtime.gpu.streams import release_gpu_memory


def linear_loss(module, batch):
    """Return a loss whose gradient is 1 for every weight."""
    return sum(p.sum() for p in module.parameters()) + 0 * batch.sum()


@placements
@engines
def test_layup_averaged_model_matches_the_cpu(devices, engine):
    """With a constant gradient, the averaged model does not depend on the order of updates and exchanges.

    This holds because pair averaging preserves the sum of the replicas. Simultaneous writes to a layer may still lose
    up to a tenth of the steps. `test_methods` checks bitwise equality without such races.
    """
    x = torch.randn(64, 4)
    lr = 0.01
    task = lu.Task(nn.Linear(4, 3), x, x, linear_loss)
    options = {"samples": 400, "batch_size": 4, "rule": lu.rules.SGD(lr), "engine": engine, "progress": False}
    for placement in (devices, ["cpu"]):
        result = lu.train(task, lu.LayUp(4, probability=1.0), devices=placement, **options)
        final = parameters_to_vector(result.model.parameters()).cpu()
        displacement = final - parameters_to_vector(task.model().parameters())
        assert result.updates == 100
        assert result.merges > 100
        assert torch.allclose(displacement, torch.full((15,), -lr * 100 / 4), atol=0.1 * lr * 100 / 4)


@pytest.mark.ci_cases("DDP-*", "LayUp average-*", "SGP-two GPUs", "CO2-two GPUs")
@placements
@pytest.mark.parametrize("name", MULTIPROCESS_METHODS)
def test_methods_learn_on_the_process_engine_and_free_gpu_memory(name, devices):
    skip_unsupported_ddp(name, devices)
    method = MULTIPROCESS_METHODS[name]
    if name in ("LayUp push-sum", "LayUp relaxed"):
        with pytest.raises(lu.ArgumentError, match=r"engine='processes' on GPUs.*order"):
            lu.train(small_task(), method, engine="processes", devices=devices, **OPTIONS)
        return

    before = gpu.memory_allocated(0)
    result = lu.train(small_task(), method, engine="processes", devices=devices, **LEARNING)
    assert result.samples == 960
    assert result.score > 0.4
    assert result.lost_workers == {}

    del result
    release_gpu_memory([torch.device(ONE_GPU[0])])
    assert gpu.memory_allocated(0) <= before


@pytest.mark.exhaustive
@simulated_only
def test_workers_release_cuda_ipc_memory():
    """CUDA IPC memory that a worker does not release stays allocated until the allocating process exits."""
    gc.collect()
    before = gpu.never_closed()  # It also counts the arguments of lu.launch in earlier tests.
    for method in (lu.LayUp(2), lu.SyncSGD(2)):
        lu.train(small_task(), method, engine="processes", devices=ONE_GPU, **OPTIONS)
    assert gpu.never_closed() == before


@pytest.mark.ci_cases("DDP-two GPUs", "LayUp average-*", "LayUp push-sum-two GPUs", "DiLoCo-two GPUs")
@placements
@pytest.mark.parametrize("name", MULTIPROCESS_METHODS)
def test_methods_learn_under_torchrun(name, devices):
    skip_unsupported_ddp(name, devices)
    ranks = outcome(2, name, devices, script="gpu_rank")
    assert [rank["code"] for rank in ranks] == [0, 0], ranks[0]["stderr"] + ranks[1]["stderr"]
    assert all(rank["on a GPU"] and rank["samples"] >= 960 and rank["score"] > 0.4 for rank in ranks)
    assert ranks[0]["weights"] == ranks[1]["weights"]
    assert ranks[0]["merges"] > 0 or "LayUp" not in name
    assert "AccumulateGrad" not in ranks[0]["stderr"]  # PyTorch warns if gradients accumulate on another stream


@placements
def test_custom_loop_gossips_between_gpus(devices):
    ranks = outcome(2, "lu.layup", devices, script="gpu_rank")
    assert [rank["code"] for rank in ranks] == [0, 0], ranks[0]["stderr"] + ranks[1]["stderr"]
    assert ranks[0]["weights"] == ranks[1]["weights"]
    assert ranks[0]["loss"] < 1.0
    assert ranks[0]["on a GPU"]
