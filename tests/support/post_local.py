"""A training loop with PyTorch's PostLocalSGDOptimizer, for `minilayup.launch`."""

from functools import partial

import torch
import torch.distributed as dist
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer

import minilayup as lu

BATCH_SIZE = 4
STEPS = 12
PERIOD = 4
OPTIMIZERS = {
    "momentum": (partial(torch.optim.SGD, lr=0.1, momentum=0.9), lu.rules.SGD(0.1, momentum=0.9)),
    "adamw": (partial(torch.optim.AdamW, lr=0.01, weight_decay=0.1), lu.rules.AdamW(0.01, weight_decay=0.1)),
}


def make_task():
    rng = torch.Generator().manual_seed(0)
    count = 2 * STEPS * BATCH_SIZE
    data = (torch.randn(count, 6, generator=rng, dtype=torch.float64), torch.randint(3, (count,), generator=rng))
    return lu.Task(lambda: lu.models.mlp(8, 1, inputs=6, classes=3).double(), data, data, lu.tasks.classification_loss)


def train_with_torch():
    """Return the final weights for each optimizer."""
    dist.init_process_group("gloo")
    task = make_task()
    weights = {}
    for name, (make_optimizer, _) in OPTIMIZERS.items():
        torch.manual_seed(0)
        model = task.model()
        # PyTorch averages after the step with the index warmup_steps, and then after every period.
        averager = PeriodicModelAverager(period=PERIOD, warmup_steps=PERIOD - 1)
        optimizer = PostLocalSGDOptimizer(make_optimizer(model.parameters()), averager)
        for step in range(STEPS):
            first = (2 * step + dist.get_rank()) * BATCH_SIZE
            optimizer.zero_grad()
            task.loss(model, task.train.batch(torch.arange(first, first + BATCH_SIZE))).backward()
            optimizer.step()
        weights[name] = torch.nn.utils.parameters_to_vector(model.parameters()).tolist()
    dist.destroy_process_group()
    return weights
