"""A classification task so small that a run takes milliseconds."""

from functools import partial

import torch

import minilayup as lu


def make_tiny_task(skew=0.0, samples=256):
    rng = torch.Generator().manual_seed(0)
    labels = torch.arange(samples + 64) % 4
    inputs = 2 * torch.eye(4, 6)[labels] + 0.5 * torch.randn(samples + 64, 6, generator=rng)
    return lu.Task(
        partial(lu.models.mlp, width=8, hidden=1, inputs=6, classes=4),
        (inputs[:samples], labels[:samples]),
        (inputs[samples:], labels[samples:]),
        lu.tasks.classification_loss,
        lu.tasks.classification_accuracy,
        name="tiny",
        skew=skew,
    )
