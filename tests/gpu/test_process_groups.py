"""Process groups name their GPU. NCCL would otherwise use GPU i on rank i."""

from dataclasses import replace
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from gpus import ONE_GPU, TWO_GPUS, small_task, two_gpus

import minilayup as lu
from minilayup.commands.gpu_doctor import communication

pytestmark = two_gpus
SWAPPED = TWO_GPUS[::-1]


def train(method, engine, devices):
    """Train with a loss that checks the group's device, and return whether it has done so."""

    def loss(model, batch):
        if dist.is_initialized() and model.training:
            # Ranks that share a GPU use only Gloo.
            assert dist.group.WORLD.bound_device_id == (None if devices == ONE_GPU else batch[0].device)
            model.checked.fill_(1)
        return lu.tasks.classification_loss(model, batch)

    model = torch.nn.Linear(16, 3)
    model.register_buffer("checked", torch.zeros(()))
    task = replace(small_task(), model=model, loss=loss)
    result = lu.train(task, method, engine=engine, devices=devices, samples=16, batch_size=8, progress=False)
    return bool(result.model.checked)


@pytest.mark.parametrize(("method", "devices"), [(lu.DDP(2), SWAPPED), (lu.SyncSGD(2), ONE_GPU)], ids=str)
def test_engines_bind_the_group_to_each_ranks_gpu(method, devices):
    assert train(method, "processes", devices)
    assert lu.launch(train, 2, method, "torchrun", devices) == [True, True]


def run_doctors_collectives(rank, *arguments):
    with mock.patch.object(dist, "init_process_group", wraps=dist.init_process_group) as init:
        communication._run_collectives(rank, *arguments)
    assert init.call_args.kwargs["device_id"] == torch.device(SWAPPED[rank])


def test_doctor_binds_the_group_to_each_ranks_gpu(monkeypatch):
    monkeypatch.setattr(communication, "_run_collectives", run_doctors_collectives)
    assert communication.check_nccl(SWAPPED, start="forkserver").status in ("passed", "skipped")
