"""Write a release's checkpoints from every engine, and the models that it returned for them.

Run this once, with that release's code: ``torchrun --nproc-per-node 2 tests/compat/make_jobs.py FOLDER``, where the
folder is ``tests/compat/jobs/COMMIT``.
"""

import os
import sys
from pathlib import Path

import torch
from torch import nn

import minilayup as lu


def make_model() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Tanh(), nn.Linear(4, 2))


def task() -> lu.Task:
    """Create a task whose shards differ, so that the replicas have different weights and BatchNorm statistics."""
    x = torch.randn(128, 4, generator=torch.Generator().manual_seed(0))
    data = x, (x[:, 0] > 0).long()
    return lu.Task(make_model, data, data, lu.tasks.classification_loss, name="fixture", skew=1.0)


def make(folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    is_leader = os.environ["RANK"] == "0"
    models = {}
    for engine in ("torchrun", "processes", "threads", "virtual") if is_leader else ("torchrun",):
        method = lu.LayUp(2, exchange="push-sum")
        options = {"samples": 1_600, "batch_size": 8, "rule": lu.rules.SGD(lr=0.05, momentum=0.9), "progress": False}
        result = lu.train(task(), method, engine=engine, save=folder / f"{engine}.pt", **options)
        models[engine] = {name: tensor.clone() for name, tensor in result.model.state_dict().items()}
    if is_leader:
        torch.save(models, folder / "expected.pt")


if __name__ == "__main__":
    make(Path(sys.argv[1]))
