"""A quadratic task with closed-form gradients, for comparing methods with short reference implementations."""

from typing import NamedTuple

import torch
from torch import nn

import minilayup as lu
from minilayup.data import Stream

STEPS = 20
BATCH = 4
LR = 0.1
SEED = 5
CURVATURE = torch.linspace(0.2, 1.5, 7, dtype=torch.float64)
LAYERS = [slice(0, 2), slice(2, 6), slice(6, 7)]  # Position of each layer in the flat weight vector.


class Quadratic(nn.Module):
    """Three layers of 2, 4 and 1 weights, whose loss is their curvature-weighted squared distance to the samples."""

    def __init__(self):
        super().__init__()
        generator = torch.Generator().manual_seed(1)
        for name, size in (("one", 2), ("two", 4), ("three", 1)):
            layer = nn.Module()
            layer.x = nn.Parameter(torch.randn(size, generator=generator, dtype=torch.float64))
            self.add_module(name, layer)

    def forward(self, samples):
        x = torch.cat([self.one.x, self.two.x, self.three.x])
        return 0.5 * (CURVATURE * (x - samples).square()).sum(1).mean()


def loss(module, samples):
    return module(samples)


def make_task():
    samples = torch.randn(48, 7, generator=torch.Generator().manual_seed(2), dtype=torch.float64)
    return lu.Task(Quadratic, samples, samples, loss)


DATASET = make_task().train
SAMPLER = Stream(DATASET, BATCH, SEED, shuffle=True)


def initial_weights():
    """Return the model's initial weights as a flat vector."""
    return torch.cat([parameter.detach() for parameter in Quadratic().parameters()])


def gradient(x, batch):
    """Return the gradient at the weights ``x`` for the batch with index ``batch``."""
    return CURVATURE * (x - DATASET.batch(SAMPLER.rows(batch)).mean(0))


class Outcome(NamedTuple):
    """The final weights, of shape [replicas, 7], and the run that produced them."""

    weights: torch.Tensor
    run: lu.Run


def train(method, **options):
    """Train for `STEPS` batches per worker on a virtual clock without jitter, and return the `Outcome`."""
    runs = []

    class Recording(type(method)):
        def programs(self, run):
            runs.append(run)
            return super().programs(run)

    defaults = dict(samples=STEPS * BATCH * method.workers, rule=lu.rules.SGD(LR), engine=lu.Virtual(jitter=0))
    defaults["evaluate_every"] = defaults["samples"] // 2
    lu.train(make_task(), Recording(**vars(method)), batch_size=BATCH, seed=SEED, progress=False, **defaults | options)

    (run,) = runs
    weights = []
    for replica in run.replicas:
        weights.append(torch.cat([tensor for layer in replica.layers for tensor in layer.tensors]))
    return Outcome(torch.stack(weights), run)


def assert_exact(actual, expected):
    """Assert that two tensors are equal up to float64 rounding."""
    torch.testing.assert_close(actual, expected, rtol=0, atol=1e-12)
