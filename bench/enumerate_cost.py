"""Compare the steps per second of ``context.enumerate`` with those of a bare loop inside ``lu.layup``.

Two equal ranks need two idle cores. The loops alternate in short epochs, so that both meet the same load.
"""

import time
import warnings
from statistics import median, quantiles

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import minilayup as lu
from minilayup.data import load_fashion_mnist

ROUNDS = 40


def make_mlp():
    """Return the model of ``docs/from-ddp.md``."""
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 10))


def measure(make_model, batch_size):
    """Return the ratio of the speeds in each round, and the seconds of a step in the bare loop."""
    warnings.filterwarnings("ignore", "Gossip skipped")
    dist.init_process_group("gloo")
    dataset = TensorDataset(*load_fashion_mnist()[0])
    loader = DataLoader(dataset, batch_size, sampler=DistributedSampler(dataset))
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)

    def time_epoch(is_shared):
        with lu.layup(model, optimizer) as context:
            start = time.perf_counter()
            for _, (images, labels) in context.enumerate(loader) if is_shared else enumerate(loader):
                F.cross_entropy(model(images), labels).backward()
                optimizer.step()
                optimizer.zero_grad()
            seconds = torch.tensor(time.perf_counter() - start)
        dist.all_reduce(seconds, dist.ReduceOp.MAX)
        return len(loader) / seconds.item()

    rounds = [{is_shared: time_epoch(is_shared) for is_shared in (index % 2, 1 - index % 2)} for index in range(ROUNDS)]
    return [speeds[True] / speeds[False] for speeds in rounds], 1 / median(speeds[False] for speeds in rounds)


if __name__ == "__main__":
    for name, make_model, batch_size in (("CNN", lu.models.cnn, 128), ("MLP", make_mlp, 32)):
        ratios, seconds = lu.launch(measure, 2, make_model, batch_size)[0]
        low, middle, high = quantiles(ratios)
        print(
            f"{name}, {1000 * seconds:.1f} ms per step: {middle:.3f} (quartiles {low:.3f} and {high:.3f})", flush=True
        )
