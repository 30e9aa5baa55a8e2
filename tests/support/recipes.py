"""A small classification task, trained by minilayup and by a plain PyTorch loop."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import minilayup as lu

BATCH = 8
STEPS = 12
X = torch.randn(BATCH * STEPS, 6, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
ENGINES = ["virtual", "threads", pytest.param("processes", marks=pytest.mark.slow)]


def mlp():
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 3))


def loss(module, batch):
    return F.cross_entropy(module(batch[0]), batch[1])


def make_task(model=mlp, loss=loss, x=X, **options):
    return lu.Task(model, (x, Y), (x[:16], Y[:16]), loss, **options)


def train(task=None, method=None, **options):
    defaults = {"samples": len(X), "batch_size": BATCH, "shuffle": False, "engine": "virtual", "progress": False}
    return lu.train(task or make_task(), method or lu.SGD(), **defaults | options)


def train_plain(model=mlp, loss=loss, x=X, clip=lambda model: None, float16=False, batch_size=BATCH, **options):
    torch.manual_seed(0)
    model = model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, **options)
    scaler = torch.amp.GradScaler("cpu", enabled=float16)
    for batch in zip(x.split(batch_size), Y.split(batch_size)):
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.float16, enabled=float16):
            value = loss(model, batch)
        scaler.scale(value).backward()
        scaler.unscale_(optimizer)
        clip(model)
        scaler.step(optimizer)
        scaler.update()
    return model


def assert_same(model, expected, atol=0.0):
    torch.testing.assert_close(
        list(model.state_dict().values()), list(expected.state_dict().values()), rtol=0, atol=atol
    )
