"""Worker processes on GPUs start from the fork server, or fail with advice."""

import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from gpus import ONE_GPU, OPTIONS, small_task

import minilayup as lu
from minilayup.trainer.engines import worker_pool
from minilayup.trainer.torchrun.rank import RankRunner


def test_workers_inherit_the_imports_of_the_fork_server():
    def loss(model, batch):
        model.is_forked.fill_("minilayup.host.preload" in sys.modules)
        return lu.tasks.classification_loss(model, batch)

    model = torch.nn.Linear(16, 3)
    model.register_buffer("is_forked", torch.zeros(()))
    task = replace(small_task(), model=model, loss=loss)
    assert lu.train(task, lu.SGD(), engine="processes", devices=ONE_GPU, samples=64, progress=False).model.is_forked


@pytest.mark.parametrize("devices", [ONE_GPU, ["cpu"]], ids=["GPU", "CPU"])
def test_timeouts_at_startup_name_the_remedy_for_nccl_only_on_gpus(devices, monkeypatch):
    monkeypatch.setattr(worker_pool, "STARTUP_TIMEOUT", 0)
    with pytest.raises(lu.WorkerLost, match="did not start") as caught:
        lu.train(small_task(), lu.SyncSGD(2), engine=lu.Processes(patience=1e-9), devices=devices, **OPTIONS)

    plan = SimpleNamespace(method=lu.SyncSGD(2), devices=[torch.device(devices[0])])
    mesh = SimpleNamespace(rank=0, ranks=2, lost={})
    RankRunner(plan, SimpleNamespace(start=-1), mesh)
    for message in (str(caught.value), mesh.poll_failure()):
        assert ("NCCL_P2P_DISABLE=1" in message) == (devices == ONE_GPU)
