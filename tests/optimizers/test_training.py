"""``torch.optim`` optimizers and schedulers in whole runs: engines, threads, ranks and checkpoints."""

import json

import pytest
import ranks
import torch
from common import slow_case, tiny_task
from torch.optim.lr_scheduler import LambdaLR

import minilayup as lu

from .common import assert_same_weights, muon_with_adamw

RECIPE = {
    "optimizer": lambda model: muon_with_adamw(model),
    "scheduler": lambda optimizer: LambdaLR(optimizer, lambda step: min(step / 6, 1)),
    "scheduler_every": "step",
    "progress": False,
}


def train(method, engine, samples=128, **options):
    return lu.train(tiny_task(), method, engine=engine, samples=samples, batch_size=8, **RECIPE, **options)


@pytest.mark.parametrize("engine", ["threads", slow_case("processes")])
def test_engines_agree_across_a_checkpoint(engine, tmp_path):
    with pytest.warns(UserWarning, match="The schedule keeps"):  # The first part of the run ends during the warm-up.
        train(lu.SyncSGD(2), engine, samples=64, save=tmp_path / "run.pt")
    resumed = lu.resume(tmp_path / "run.pt", task=tiny_task(), samples=128, **RECIPE)
    assert_same_weights(resumed.model, train(lu.SyncSGD(2), "virtual").model)


def test_threads_share_one_replica():
    result = train(lu.Hogwild(3, update="layer"), "threads", samples=320)
    assert result.points[-1].score > result.points[0].score


def flatten(result):
    return torch.nn.utils.parameters_to_vector(result.model.parameters()).tolist()


def main():
    """Run one rank of `test_ranks_agree_with_one_process`."""
    print(json.dumps({"weights": flatten(train(lu.SyncSGD(2), lu.Torchrun()))}))


@pytest.mark.slow
def test_ranks_agree_with_one_process():
    expected = flatten(train(lu.SyncSGD(2), "virtual"))
    for report in ranks.outcome(2, script=__name__):
        assert report.get("weights") == expected, report
