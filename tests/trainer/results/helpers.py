"""A tiny two-layer classification run, shared by the tests of results and traces."""

from functools import partial

import torch

import minilayup as lu

BATCH_SIZE = 8
BATCHES = 12


def train(method: lu.Method, has_accuracy: bool = True, **options) -> lu.Result:
    """Train for `BATCHES` batches, on the virtual clock unless ``options`` selects another engine."""
    x = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
    y = torch.arange(64) % 3
    task = lu.Task(
        model=partial(lu.models.mlp, width=4, hidden=1, inputs=4, classes=3),
        train=(x, y),
        test=(x, y),
        loss=lu.tasks.classification_loss,
        accuracy=lu.tasks.classification_accuracy if has_accuracy else None,
        name="toy",
    )
    defaults = dict(engine="virtual", samples=BATCHES * BATCH_SIZE, batch_size=BATCH_SIZE, progress=False)
    return lu.train(task, method, **defaults | options)
