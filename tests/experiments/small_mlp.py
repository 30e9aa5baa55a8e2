"""A three-layer MLP whose memory and FLOPs are easy to calculate, for the tests of run metrics."""

from functools import partial

import torch

import minilayup as lu
from minilayup.models import mlp

NO_JITTER = lu.Virtual(jitter=0)
BATCH = 8
WIDTH = 4
INPUTS = 6
CLASSES = 3
LAYER_SIZES = [(INPUTS + 1) * WIDTH, (WIDTH + 1) * WIDTH, (WIDTH + 1) * CLASSES]  # Weights and biases.


def make_task() -> lu.Task:
    x = torch.randn(64, INPUTS, generator=torch.Generator().manual_seed(0))
    y = torch.arange(64) % CLASSES
    model = partial(mlp, width=WIDTH, hidden=2, inputs=INPUTS, classes=CLASSES)
    return lu.Task(model, (x, y), (x, y), lu.tasks.classification_loss, lu.tasks.classification_accuracy)


def train(method: lu.Method, **options) -> lu.Result:
    defaults = {"engine": NO_JITTER, "samples": 40 * BATCH, "batch_size": BATCH, "progress": False}
    defaults["evaluate_every"] = 20 * BATCH
    return lu.train(make_task(), method, **{**defaults, **options})
