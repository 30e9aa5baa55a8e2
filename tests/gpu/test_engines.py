"""GPUs with a process for each worker, and with a rank for each: the CPU's numbers, and nothing left."""

import pytest
import torch
from gpus import LEARNING, ONE, OPTIONS, RANKED, TWO, gpu, pretended, small_task, two_gpus
from ranks import outcome
from torch import nn

import minilayup as lu
from minilayup.runtime.gpu.streams import give_back

places = pytest.mark.parametrize("where", [ONE, pytest.param(TWO, marks=two_gpus)], ids=["one GPU", "two GPUs"])


QUICK = lu.Processes(start="forkserver")  # copies of a process that has imported torch


def slope(module, batch):
    """A loss whose gradient is the same wherever one stands: 1 for each weight."""
    return sum(p.sum() for p in module.parameters()) + 0 * batch.sum()


@places
@pytest.mark.parametrize("engine", ["threads", "processes"])
def test_layups_mean_model_is_that_of_the_cpu(where, engine):
    """The pair average keeps the sum of the replicas, so down a slope the mean model is where its steps lead, whatever
    the order of threads and exchanges.  But two may write the same layer at the same moment, and up to a tenth of the
    steps be lost that way; `test_methods` has the same bits, where nobody does."""
    x, lr = torch.randn(64, 4), 0.01
    task = lu.Task(nn.Linear(4, 3), x, x, slope)
    options = {"samples": 400, "batch_size": 4, "rule": lu.rules.SGD(lr), "engine": engine, "progress": False}
    for devices in (where, ["cpu"]):
        run = lu.train(task, lu.LayUp(4, probability=1.0), devices=devices, **options)
        way = torch.cat(
            [(p.detach().cpu() - q).flatten() for p, q in zip(run.model.parameters(), task.model().parameters())]
        )
        assert run.updates == 100 and run.merges > 100
        assert torch.allclose(way, torch.full((15,), -lr * 100 / 4), atol=0.1 * lr * 100 / 4)


@places
@pytest.mark.parametrize("name", RANKED)
def test_every_method_with_a_process_for_each_worker(name, where):
    if name == "DDP" and len(where) == 1 and gpu.__name__ == "torch.pretend":
        pytest.skip("two processes on one GPU talk through gloo, which does not know pretend GPUs")
    method = RANKED[name]
    if name in ("LayUp push-sum", "LayUp relaxed"):
        with pytest.raises(lu.ArgumentError, match="between processes nothing puts the merges on a GPU in that order"):
            lu.train(small_task(), method, engine=QUICK, devices=where, **OPTIONS)
        return
    before = gpu.memory_allocated(0)
    run = lu.train(small_task(), method, engine=QUICK, devices=where, **LEARNING)
    assert run.samples == 960 and run.score > 0.4 and run.lost_workers == {}
    del run
    give_back([torch.device(ONE[0])])
    assert gpu.memory_allocated(0) <= before


@pretended
def test_workers_let_go_of_the_gpus_memory():
    """CUDA keeps what a process had open and did not close for as long as the process lives that made it."""
    for method in (lu.LayUp(2), lu.SyncSGD(2)):
        lu.train(small_task(), method, engine="processes", devices=ONE, **OPTIONS)
    assert gpu.never_closed() == 0


@places
@pytest.mark.parametrize("name", RANKED)
def test_every_method_with_torchrun(name, where):
    if name == "DDP" and len(where) == 1 and gpu.__name__ == "torch.pretend":
        pytest.skip("two processes on one GPU talk through gloo, which does not know pretend GPUs")
    ranks = outcome(2, name, where, script="gpu_rank")
    assert [rank["code"] for rank in ranks] == [0, 0], ranks[0]["stderr"] + ranks[1]["stderr"]
    assert all(rank["on a GPU"] and rank["samples"] >= 960 and rank["score"] > 0.4 for rank in ranks)
    assert ranks[0]["weights"] == ranks[1]["weights"] and (ranks[0]["merges"] > 0 or "LayUp" not in name)
    assert "AccumulateGrad" not in ranks[0]["stderr"]  # torch warns where gradients are added up on another stream


@places
def test_a_loop_of_ones_own_gossips_between_gpus(where):
    ranks = outcome(2, "lu.layup", where, script="gpu_rank")
    assert [rank["code"] for rank in ranks] == [0, 0], ranks[0]["stderr"] + ranks[1]["stderr"]
    assert ranks[0]["weights"] == ranks[1]["weights"] and ranks[0]["loss"] < 1.0 and ranks[0]["on a GPU"]
