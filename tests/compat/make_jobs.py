"""Write a release's checkpoints from every engine, and the models that it returned for them.

Run this once, with that release's code: ``torchrun --nproc-per-node 2 tests/compat/make_jobs.py FOLDER``, where the
folder is ``tests/compat/jobs/COMMIT``. A new format also gets samples at once, in a folder such as ``jobs/format3``.
"""

import os
import sys
from dataclasses import replace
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


class Stateful(nn.Module):
    """A model with a random frozen layer, and with attributes that training changes."""

    def __init__(self) -> None:
        super().__init__()
        self.base = nn.Linear(4, 4).requires_grad_(False)
        self.head = make_model()
        self.steps = 0
        self.statistics = {"mean": torch.zeros(4)}

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if self.training:
            self.steps += 1
            self.statistics["mean"] = self.statistics["mean"].lerp(x.mean(0), 0.1)
        return self.head(self.base(x))


def stateful_task() -> lu.Task:
    """Create a task whose frozen weights differ from one call to the next."""
    return replace(task(), model=Stateful())


def make(folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    is_leader = os.environ["RANK"] == "0"
    stateful = stateful_task()
    expected = {}
    for engine in ("torchrun", "processes", "threads", "virtual") if is_leader else ("torchrun",):
        method = lu.LayUp(2, exchange="push-sum")
        options = {"samples": 1_600, "batch_size": 8, "rule": lu.rules.SGD(lr=0.05, momentum=0.9), "progress": False}
        for name, each in {engine: task(), f"{engine}-stateful": stateful}.items():
            model = lu.train(each, method, engine=engine, save=folder / f"{name}.pt", **options).model
            expected[name] = {key: tensor.clone() for key, tensor in model.state_dict().items()}
        expected[f"{engine}-attributes"] = [model.steps, model.statistics]
    if is_leader:
        torch.save(expected, folder / "expected.pt")


if __name__ == "__main__":
    make(Path(sys.argv[1]))
