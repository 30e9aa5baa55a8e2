"""Every GPU-capable method on one and two GPUs: agreement with the CPU, and no unintended races."""

from importlib import import_module

import pytest
import torch
from gpus import (
    LEARNING,
    METHODS,
    OPTIONS,
    flatten_state,
    limit_devices,
    placements,
    simulated_only,
    small_task,
)

import minilayup as lu
from minilayup.trainer.config.devices import select_devices

train_module = import_module("minilayup.trainer.train")

methods = pytest.mark.parametrize("method", METHODS, ids=str)


@pytest.mark.ci_cases("*-two GPUs")
@simulated_only
@placements
@methods
def test_method_matches_the_cpu_bit_for_bit(monkeypatch, method, devices):
    """A simulated GPU computes synchronously, so it can run on the deterministic virtual clock."""

    def allow_virtual_clock(names, method, engine):
        return select_devices(names, method, "threads")

    monkeypatch.setattr(train_module, "select_devices", allow_virtual_clock)
    task = small_task()
    options = {**OPTIONS, "engine": "virtual", "rule": lu.rules.SGD(0.05, momentum=0.9, fused=False)}
    on_gpu = lu.train(task, method, devices=limit_devices(method, devices), **options)
    on_cpu = lu.train(task, method, devices=["cpu"], **options)

    assert torch.equal(flatten_state(on_gpu), flatten_state(on_cpu))
    assert [point.score for point in on_gpu.points] == [point.score for point in on_cpu.points]
    assert on_gpu.updates == on_cpu.updates
    assert on_gpu.merges == on_cpu.merges
    assert on_gpu.bytes_put == on_cpu.bytes_put


@pytest.mark.ci_cases("*-two GPUs")
@simulated_only
@placements
@methods
def test_threads_race_only_on_weights(races, method, devices):
    result = lu.train(small_task(), method, devices=limit_devices(method, devices), **LEARNING)
    assert result.samples >= 960
    assert result.score > 0.4
    assert {race: count for race, count in races().items() if not race.startswith("weights")} == {}


@pytest.mark.ci_cases("LayUp*-two GPUs", "SyncSGD*", "PDASGD*-one GPU")
@simulated_only
@placements
@methods
def test_final_model_is_read_after_all_gpu_work(races, method, devices):
    """The final model is read on the default stream, which no training thread uses."""
    lu.train(small_task(), method, devices=limit_devices(method, devices), **{**OPTIONS, "evaluate_every": 10**6})
    assert {race: count for race, count in races().items() if "the default stream" in race} == {}


@simulated_only
@placements
def test_synchronous_workers_are_evaluated_between_rounds(races, devices):
    task = small_task(batch_norm=False)  # the next forward pass would update BatchNorm statistics
    result = lu.train(task, lu.SyncSGD(2), devices=devices, **{**OPTIONS, "evaluate_every": 32})
    assert races() == {}
    assert len(result.points) == 31
    assert all(point.drift == 0 for point in result.points)
