"""A tiny classification task whose three blocks take equally long and exchange tensors of equal size."""

import torch
from torch import nn

import minilayup as lu

BLOCKS = 3
WIDTH = 4
BATCH_SIZE = 8
BATCHES = 6

X = torch.randn(BATCHES * BATCH_SIZE, WIDTH, generator=torch.Generator().manual_seed(0))
Y = X.argmax(1)


def make_model(wrap=lambda layer: layer):
    """Create the same three layers on every call, and pass each through ``wrap``."""
    torch.manual_seed(0)
    first, middle, last = (wrap(nn.Linear(WIDTH, WIDTH)) for _ in range(BLOCKS))
    return nn.Sequential(first, nn.Tanh(), middle, nn.Tanh(), last)


def train(method, model=None, loss=lu.tasks.classification_loss, x=X, **options):
    task = lu.Task(make_model() if model is None else model, (x, Y), (x[:4], Y[:4]), loss)
    defaults = dict(samples=len(X), evaluate_every=len(X), engine=lu.Virtual(jitter=0))
    return lu.train(task, method, batch_size=BATCH_SIZE, shuffle=False, progress=False, **defaults | options)


def flatten(model):
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()])
