"""A task whose gradients are known in one line, and the replicas that a method leaves: for re-computations."""

import torch
from torch import nn

import minilayup as lu
from minilayup.data import Stream

STEPS, BATCH, LR, SEED = 20, 4, 0.1, 5
CURVATURE = torch.linspace(0.2, 1.5, 7, dtype=torch.float64)


class Bowls(nn.Module):
    """Three layers of 2, 4 and 1 weights; each pulls towards its part of the rows, the steeper the later."""

    def __init__(self):
        super().__init__()
        noise = torch.Generator().manual_seed(1)
        for name, size in (("one", 2), ("two", 4), ("three", 1)):
            layer = nn.Module()
            layer.x = nn.Parameter(torch.randn(size, generator=noise, dtype=torch.float64))
            self.add_module(name, layer)

    def forward(self, rows):
        x = torch.cat([self.one.x, self.two.x, self.three.x])
        return 0.5 * (CURVATURE * (x - rows).square()).sum(1).mean()


def loss(module, rows):
    return module(rows)


def task():
    rows = torch.randn(48, 7, generator=torch.Generator().manual_seed(2), dtype=torch.float64)
    return lu.Task(Bowls, rows, rows, loss)


def start():
    """The initial weights."""
    return torch.cat([p.detach() for p in Bowls().parameters()])


def gradient(x, batch):
    """Of batch number ``batch`` of a run, at the weights x."""
    return CURVATURE * (x - ROWS.batch(STREAM.rows(batch)).mean(0))


ROWS = task().train
STREAM = Stream(ROWS, BATCH, SEED, shuffle=True)


def watched(method):
    """The method, and the runs that it will be asked for programs."""
    runs = []

    class Watched(type(method)):
        def programs(self, run):
            runs.append(run)
            return super().programs(run)

    return Watched(**vars(method)), runs


def trained(method, steps=STEPS, **options):
    """The replicas after so many batches of each worker, [worker, weights], and the run."""
    method, runs = watched(method)
    given = dict(samples=steps * BATCH * method.workers, rule=lu.rules.SGD(LR), engine=lu.Virtual(jitter=0))
    lu.train(task(), method, batch_size=BATCH, seed=SEED, progress=False, **{**given, **options})
    (run,) = runs
    return torch.stack([torch.cat([t for layer in x.layers for t in layer.tensors]) for x in run.replicas]), run


def assert_exact(found, wanted):
    """Equal but for the last bits of float64."""
    torch.testing.assert_close(found, wanted, rtol=0, atol=1e-12)
